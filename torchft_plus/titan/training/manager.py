"""The Manager that ``trainer.manager`` returns."""

from __future__ import annotations

from typing import Any, NoReturn

from torchft_plus.core.communicators.base import Backend
from torchft_plus.core.manager.job.own_timeout import OwnTimeout
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.process.group_timeout import DEFAULTS
from torchft_plus.titan.config import default_comm_timeouts_s

_RUNS_STEPS = (
    "the trainer begins and finishes the steps: set training.steps, and override its train_step to change one"
)
_RESUMES = (
    "the trainer resumes from its own checkpoints: choose one with checkpointer.load_step in a recipe, or with "
    "checkpoint.load_step in TOML tables"
)


class TitanManager(Manager):
    """Has every documented member of ``torchft_plus.Manager``. Those whose job is TorchTitan's name the setting to use.

    Args:
        backend, settings: see ``Manager``.
        group, groups: the index of this group, and the number of groups that share the data.
    """

    def __init__(self, backend: Backend, settings: Settings, group: int, groups: int) -> None:
        super().__init__(backend, settings)
        self._group = group
        self._groups = groups
        job = job_of(self)
        defaults_s = (*DEFAULTS, *default_comm_timeouts_s(settings).values())
        job.parts.add(OwnTimeout(settings, job.events, defaults_s))

    def data_rank(self) -> int:
        return self._group * self.ranks.size + self.ranks.rank

    def data_world_size(self) -> int:
        return self._groups * self.ranks.size

    def steps(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("steps", _RUNS_STEPS)

    def start_quorum(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("start_quorum", _RUNS_STEPS)

    def should_commit(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("should_commit", f"{_RUNS_STEPS}. manager.committed has the last outcome")

    def allreduce(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse(
            "allreduce",
            "a group that is catching up skips the forward and backward, and would not make the call: use "
            "manager.average_scalars for numbers, and fault_tolerance.weighting to weight the gradients",
        )

    def set_rank_local(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("set_rank_local", "the layout of the ranks follows from the degrees in [parallelism]")

    def save_checkpoint(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse(
            "save_checkpoint",
            "the trainer writes its own checkpoints: set checkpointer.interval in a recipe, or checkpoint.enable and"
            " checkpoint.interval in TOML tables",
        )

    def load_checkpoint(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("load_checkpoint", _RESUMES)

    def load_progress(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("load_progress", _RESUMES)

    def load_state_dict(self, *arguments: Any, **named: Any) -> NoReturn:
        _refuse("load_state_dict", _RESUMES)


def _refuse(member: str, reason: str) -> NoReturn:
    raise UnsupportedLoopError(f"manager.{member}() cannot be used under TorchTitan, because {reason}")
