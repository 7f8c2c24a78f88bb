"""The part of the Fabric strategy behind ``fabric.save`` and ``fabric.load``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.folders.staging import local_path
from torchft_plus.core.manager.job.resuming.named_start import head_of, named_start_of
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.integrations.pl.checkpoints import PROGRESS_KEY

_Base: Any = object
"""A placeholder for the strategy class that follows the mixin in the MRO."""


class Checkpointing(_Base):
    """A state that includes an optimizer is a checkpoint of the run. Any other is only output, or initial weights."""

    _loaded_keys: frozenset[str] = frozenset()
    """The entries of the checkpoint that the script has resumed from. Only a save with all of them can replace it."""

    def save_checkpoint(
        self, path: Any, state: dict[str, Any], storage_options: Any = None, filter: Any = None
    ) -> None:
        """Save if this is the writer group. After the last step the others wait, and one takes over if it fails."""
        storage = self._launched().storage
        state = dict(state)
        asked = local_path(path, "the path of fabric.save()")
        target = self._writer.folder_for(asked)
        is_plain = type(self.checkpoint_io) is self._package.fabric("plugins.io.TorchCheckpointIO")
        staging = storage.staging(target) if is_plain else None

        def write(save: RunningSave) -> None:
            save.resumable = _has_optimizer(state)
            content = self._convert_stateful_objects_in_state(state, filter=filter or {})
            content |= {PROGRESS_KEY: save.progress} if save.resumable else {}
            if save.is_writer:
                place = target if staging is None else staging.path
                self.checkpoint_io.save_checkpoint(content, place, storage_options)

        if _has_optimizer(state) and filter is None and self._loaded_keys <= state.keys():
            manager = self._launched().manager
            named_start_of(manager).saving(target, manager.last_commit())
        storage.save_staged(
            target, staging, write, last=None, after_commit=lambda: self._writer.saved(asked, target)
        )

    def load_checkpoint(self, path: Any, state: Any = None, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load as Fabric does, and resume the run's step and data position if ``state`` includes an optimizer.

        Raises:
            SettingsError: such a checkpoint was not written by this class.
            ManagerError: training has begun.
        """
        job, inherited, rest = self._launched(), super().load_checkpoint, dict[str, Any]()
        if not _has_optimizer(state):
            return inherited(path, state, *args, **kwargs)
        if job.manager.started or job.finished:
            raise ManagerError(
                "fabric.load() was given an optimizer after the first step: call it before training starts, or load only "
                "the weights"
            )

        def load(candidate: str) -> None:
            rest.update(inherited(candidate, state, *args, **kwargs))
            if PROGRESS_KEY not in rest:
                raise SettingsError(
                    f"the checkpoint {candidate} was not written by torchft_plus, so it has no data position: load only "
                    "the weights"
                )

        def head_in(candidate: str) -> Head:
            return head_of(inherited(candidate, None, *args, **kwargs)[PROGRESS_KEY])

        named = str(local_path(path, "the path of fabric.load()"))
        if job.storage.resume(load, named=named, head_in=head_in) is not None:
            job.load_progress(rest.pop(PROGRESS_KEY))
            self._guard.counted = job.manager.current_step()
            if job.loader is not None:
                job.loader.set_epoch(job.loader.epoch)
        self._loaded_keys = frozenset([*state, *rest]) - {PROGRESS_KEY}
        named_start_of(job.manager).script_has_loaded(job.storage.is_replaced)
        return rest


def _has_optimizer(state: Any) -> bool:
    values: Any = state.values() if isinstance(state, Mapping) else ()  # pyright: ignore[reportUnknownVariableType]
    return any(isinstance(value, torch.optim.Optimizer) for value in values)
