"""Sends a returning group what ``on_save_checkpoint`` adds to a checkpoint, and passes it to ``on_load_checkpoint``."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, cast

from torchft_plus.core.manager.job.resuming.saved_state import SavedState
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.errors import NotKeptError
from torchft_plus.core.state.model.classes import packages_of
from torchft_plus.core.state.model.saved_source import Part, SavedSource
from torchft_plus.core.state.model.sources import Captured, StateSource
from torchft_plus.integrations.pl.package import package_of

_COUNTERS = ("epoch", "global_step")
"""A hook may read these, and a returning group sets its own only after it has loaded the state."""


class CheckpointHooks:
    """Runs the hooks of the callbacks and the module on a checkpoint that stays in memory.

    Args:
        trainer: Lightning's trainer.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._calls = package_of(trainer).calls
        self._owners = [*trainer.callbacks, trainer.lightning_module]

    def register(self, job: JobServices) -> None:
        """Make the hooks' entries a part of the state.

        Raises:
            UnsupportedStateError: See ``SavedState.register``.
        """
        is_manual = not self._trainer.lightning_module.automatic_optimization
        source = _HookSource(Part(self.save, self.load), job.state.sources, is_copied=is_manual)
        source.scope.packages = frozenset[str]().union(*(packages_of(type(one)) for one in self._owners))
        _KeptOnDemand(job, source).register()

    def save(self) -> dict[str, Any]:
        """Return how the hooks change a checkpoint of this moment."""
        trainer = self._trainer
        plain = self._plain_checkpoint()
        checkpoint = _with_own_dicts(plain)
        self._calls._call_callbacks_on_save_checkpoint(trainer, checkpoint)
        self._calls._call_lightning_module_hook(trainer, "on_save_checkpoint", checkpoint)
        changes = _changes(plain, checkpoint)
        # Each process has built its hyperparameters itself, and they may be any objects.
        hyperparameters = {id(value): name for name, value in trainer.lightning_module.hparams.items()}
        named = {
            key: hyperparameters[id(value)]
            for key, value in changes["set"].items()
            if id(value) in hyperparameters and not isinstance(value, int | float | str | None)
        }
        changes["set"] = {key: value for key, value in changes["set"].items() if key not in named}
        changes["set"] |= {key: checkpoint[key] for key in _COUNTERS if key in checkpoint}
        return changes | {"hyperparameters": named}

    def load(self, changes: dict[str, Any]) -> None:
        """Show the hooks the checkpoint of the group that has returned ``changes`` from ``save``."""
        trainer = self._trainer
        checkpoint = _with_own_dicts(self._plain_checkpoint())
        _apply(changes, checkpoint)
        hyperparameters = trainer.lightning_module.hparams
        checkpoint |= {key: hyperparameters[name] for key, name in changes["hyperparameters"].items()}
        self._calls._call_lightning_module_hook(trainer, "on_load_checkpoint", checkpoint)
        self._calls._call_callbacks_on_load_checkpoint(trainer, checkpoint)

    def _plain_checkpoint(self) -> dict[str, Any]:
        """Return a checkpoint without the hooks' changes. It refers to this rank's tensors, and gathers none."""
        trainer = self._trainer
        with ExitStack() as stack:
            for owner in self._owners:
                stack.enter_context(replaced(owner, on_save_checkpoint=lambda *_: None))
            stack.enter_context(
                replaced(
                    trainer.strategy,
                    lightning_module_state_dict=trainer.lightning_module.state_dict,
                    optimizer_state=lambda optimizer: optimizer.state_dict(),
                )
            )
            return trainer._checkpoint_connector.dump_checkpoint(False)


class _HookSource(SavedSource):
    """Calls the hooks as rarely as possible, because they may be slow or write files.

    Args:
        part: Saves and loads the hooks' entries.
        registered: See ``SavedSource``.
        is_copied: Whether the entries belong to the copy that manual optimization goes back to after a failure.
    """

    is_kept_for_joiners = True

    def __init__(self, part: Part, registered: Mapping[str, StateSource], is_copied: bool) -> None:
        parts = {"what on_save_checkpoint saves": part}
        super().__init__("checkpoint hooks", lambda: parts, registered, follows_replay=False)
        self._is_copied = is_copied

    def capture(self) -> Captured:
        return self.read() if self._is_copied or self.scope.registering else Captured()

    def capture_boundary(self) -> Captured:
        if not self.is_kept:
            raise NotKeptError(
                "on_save_checkpoint was not called before this step, as no joiner was expected"
            )
        return super().capture_boundary()


class _KeptOnDemand(SavedState):
    """Calls ``keep`` only if a joiner is expected.

    A hook may run a collective, so all ranks of a group must decide alike. A joiner's request reaches them at different times.
    """

    def first_start(self) -> None:
        self.source.keep()  # Only now is the model registered, to whose tensors the entries may refer.

    def between_steps(self) -> None:
        status = self._job.status
        # These steps wait for a joiner that arrives within them, so no later boundary would come.
        waits = self._job.step.calls.policy.wait or status.last_outcome is None
        if status.started and (waits or status.state_may_be_fetched):
            self.source.keep()

    def step_finished(self, outcome: StepOutcome) -> None:
        self.source.release()  # Lightning repeats a refused step from the state that it has left.


def _with_own_dicts(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    own = copy.copy(cast("dict[Any, Any]", value))
    for key, item in own.items():
        own[key] = list(cast("list[Any]", item)) if type(item) is list else _with_own_dicts(item)
    return own


def _changes(before: dict[Any, Any], after: dict[Any, Any]) -> dict[str, Any]:
    """Return the keys that ``after`` has lost, the entries that it has got, and the same for the dicts within it."""
    changes: dict[str, Any] = {
        "removed": [key for key in before if key not in after],
        "set": {},
        "within": {},
    }
    for key, value in after.items():
        if key not in before:
            changes["set"][key] = value
        elif isinstance(value, dict) and isinstance(before[key], dict):
            inner = _changes(before[key], cast("dict[Any, Any]", value))
            if any(inner.values()):
                changes["within"][key] = inner
        elif not _is_same(before[key], value):
            changes["set"][key] = value
    return changes


def _is_same(before: Any, after: Any) -> bool:
    if type(before) is list and type(after) is list:
        return list(map(id, cast("list[Any]", before))) == list(map(id, cast("list[Any]", after)))
    return before is after


def _apply(changes: dict[str, Any], checkpoint: dict[Any, Any]) -> None:
    for key in changes["removed"]:
        checkpoint.pop(key, None)
    checkpoint.update(changes["set"])
    for key, inner in changes["within"].items():
        _apply(inner, checkpoint.setdefault(key, {}))
