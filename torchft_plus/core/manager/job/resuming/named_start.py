"""A checkpoint that the user has named is used only until the run has saved a newer one.

Steps and times cannot tell this run's checkpoints from those of an earlier run that the user has rolled back. So each group
of a run that starts from a named checkpoint lists the saves that it asks for, in a folder that the launcher provides. A save
may fail, so a listed checkpoint counts only if it holds the listed commit.
"""

from __future__ import annotations

import functools
import itertools
import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from lighthouse.common.formats import check_format
from lighthouse.common.messages import Head
from lighthouse.common.ownership import write_own
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.saves.omissions import checksums
from torchft_plus.core.manager.job.saves.storage_errors import is_failure
from torchft_plus.core.manager.job.services import JobServices, RunsJob, job_of
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process.own_saves import OWN_SAVES_VARIABLE, run_name
from torchft_plus.core.state.model.composite import leaves
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.sources import OptimizerSource

logger = logging.getLogger(__name__)

FORMAT = 1
_MAX_BYTES = 1 << 20
_KEPT = 32
_CANDIDATES = 2


class OwnSaves:
    """The saves of a run that began with the checkpoint ``named``, as rank 0 of the group ``replica_id`` knows them."""

    def __init__(self, named: str, replica_id: str) -> None:
        self.named = _absolute(named)
        self._folder = os.environ.get(OWN_SAVES_VARIABLE, "")
        self._replica_id = replica_id
        self._saves: list[tuple[Head, str]] = []
        """Newest first."""
        if self._folder:
            found = {save for file in Path(self._folder).glob("*.json") for save in self._read(file)}
            self._saves = sorted(found, key=lambda save: (save[0].order, save[1]), reverse=True)

    @property
    def is_empty(self) -> bool:
        """Whether the run has asked for no save yet."""
        return not self._saves

    def add(self, path: str, head: Head) -> None:
        """List a checkpoint that is about to be written."""
        save = (Head(head.step, head.quorum_id), _absolute(path))
        if not self._folder or save in self._saves:
            return
        self._store([save, *self._saves][:_KEPT])

    def withdraw(self, path: str) -> None:
        """Take a checkpoint off the list."""
        if self._folder:
            self._store([save for save in self._saves if save[1] != _absolute(path)])

    def _store(self, saves: list[tuple[Head, str]]) -> None:
        self._saves = saves
        rows = [[saved.step, saved.quorum_id, place] for saved, place in self._saves]
        text = json.dumps({"format_version": FORMAT, "run": run_name(), "named": self.named, "saves": rows})
        try:
            os.makedirs(self._folder, exist_ok=True)
            write_own(Path(self._folder, f"{self._replica_id}.json"), text)
        except OSError as error:
            logger.warning("a restart of all groups may go back to %s: %s", self.named, error)

    def newest(self, head_in: Callable[[str], Head | None]) -> list[str]:
        """Return the paths of the newest few that were written. ``head_in`` reads a checkpoint, and may raise."""
        return list(itertools.islice(self._written(head_in), _CANDIDATES))

    def _written(self, head_in: Callable[[str], Head | None]) -> Iterator[str]:
        head_in = functools.cache(head_in)
        for listed, path in self._saves:
            try:
                head = head_in(path)
            except BaseException as error:
                if not is_failure(error):
                    raise
                continue
            if head == listed:
                yield path

    def _read(self, file: Path) -> list[tuple[Head, str]]:
        try:
            with file.open("rb") as stream:
                content = json.loads(stream.read(_MAX_BYTES))
            check_format(str(file), content["format_version"], FORMAT)
            saves = [(Head(int(step), int(quorum)), str(path)) for step, quorum, path in content["saves"]]
            return saves if (content["run"], content["named"]) == (run_name(), self.named) else []
        except Exception as error:  # noqa: BLE001 - The named checkpoint is still right.
            logger.warning("the list of this run's checkpoints in %s cannot be read: %s", file, error)
            return []


class NamedStart(StepObserver):
    """Applies ``OwnSaves`` to the loads and saves of one rank.

    Args:
        job, state: the Manager's.
    """

    stage = Stage.RESUMING

    def __init__(self, job: JobServices, state: StateRegistry) -> None:
        self._job = job
        self._state = state
        self._own: OwnSaves | None = None
        """None on other ranks than 0, and if the saves of this process replace no named checkpoint."""
        self._has_changed: Callable[[], bool] | None = None
        """Compares the state with the loaded one. None where a framework owns the loop."""
        self._recent: list[tuple[str, int, Callable[[], bool]]] = []
        """The script's saves since the last step began: the path, the step, and whether the weights have changed since."""

    def replacements(self, named: str | None, head_in: Callable[[str], Head | None]) -> list[str]:
        """Return the checkpoints to try in place of ``named``, newest first. Call on all ranks, for every load.

        Args:
            named: the checkpoint that the script has named, or None if it looks for the newest one.
            head_in: see ``OwnSaves.newest``. It runs on rank 0.
        """
        self.forget()
        if named is None:
            return []

        def find() -> list[str]:
            self._own = OwnSaves(named, self._job.settings.replica_id)
            if self._own.is_empty or self._job.peers_hold_state():
                return []
            paths = self._own.newest(head_in)
            if paths[:1] in ([], [self._own.named]):
                return []
            text = replacement_message(self._own.named, paths[0])
            logger.warning("%s", text)
            self._job.warn(text)
            return paths

        return self._job.from_leader(find)

    def forget(self) -> None:
        """List no saves, for example because the script finds its newest checkpoint itself."""
        self._own = None

    def script_has_loaded(self, is_replaced: bool) -> None:
        """Call after a load that the script's own code follows. It may be meant only for the named checkpoint."""
        if self._own is None:
            return
        options = self._optimizer_options()
        weights = self._job.weights()
        sums = _checksums(weights)
        self._has_changed = lambda: self._optimizer_options() != options or _checksums(weights) != sums
        if is_replaced:
            self._job.warn(
                "anything that the script derives from the loaded state, such as a frozen copy of the model, now comes from"
                " that newer checkpoint",
                Reservation(
                    Code.NEWER_CHECKPOINT_LOADED,
                    "the script got the run's newer checkpoint in place of the one that it names",
                ),
            )

    def first_start(self) -> None:
        if self._own is not None and self._has_changed is not None and self._has_changed():
            self._job.warn(
                f"the script has changed weights or optimizer settings after it loaded {self._own.named}, and would change a"
                " newer checkpoint again. A restart of all groups therefore goes back to the named one"
            )
            self.forget()

    def saving(self, path: str | os.PathLike[str], head: Head) -> None:
        """Call in every group before a save from which the front end can resume."""
        if self._own is None or self._job.role.head is None:
            return
        self._own.add(os.fspath(path), head)
        if self._has_changed is not None:
            self._recent.append((os.fspath(path), head.step, self._job.watch_weights()))

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """Training must not resume from other weights that the script has put in for a save, such as their average."""
        for path, step, has_changed_weights in self._recent:
            if self._own is not None and plan.step == step + 1 and has_changed_weights():
                self._own.withdraw(path)
        self._recent.clear()

    def _optimizer_options(self) -> list[object]:
        sources = self._state.sources.values()
        return [source.capture().values for source in sources if isinstance(source, OptimizerSource)]


def replacement_message(named: str, path: str) -> str:
    """Return the warning for a start from ``path``."""
    return f"resuming from {path}, which this run has saved since it began with {named}"


def head_of(progress: Mapping[str, Any]) -> Head:
    """Return the commit of a ``Manager.progress``."""
    return Head(progress["step"], progress["quorum_id"])


def named_start_of(manager: RunsJob) -> NamedStart:
    """Return the ``NamedStart`` of ``manager``."""
    return job_of(manager).get(NamedStart)


def _checksums(weights: list[torch.Tensor]) -> dict[str, str]:
    parts = (leaf.detach() for weight in weights for leaf in leaves(weight))
    return checksums({str(index): part for index, part in enumerate(parts) if part.numel()})


def _absolute(path: str) -> str:
    return without_password(path) if "://" in path else os.path.abspath(path)
