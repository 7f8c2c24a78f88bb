"""The ``CheckpointPort`` for torchtitan's checkpoint managers."""

from __future__ import annotations

import contextlib
import copy
import os
import re
import sys
import time
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch.distributed as dist
from fsspec.core import url_to_fs
from torch.distributed.checkpoint.stateful import Stateful

from lighthouse.common.ownership import remove_failed_save
from torchft_plus.core.manager.job.saves.hidden_errors import revealing_errors
from torchft_plus.core.manager.job.saves.storage import storage_at
from torchft_plus.core.manager.job.saves.storage_errors import retried
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.stock.stager import supply_stager
from torchft_plus.titan.training.port import Pruning

_EXPORT_MARK = "model.safetensors.index.json"
_MARKS = (".metadata", _EXPORT_MARK)
"""A checkpoint is complete once it has one of these files."""


class StockCheckpoints:
    """See ``CheckpointPort``.

    torchtitan's dataloader entry is removed from the checkpoints, because it would hold only the reader of the group
    that writes. The session saves the position of every group instead.

    Args:
        checkpointer: torchtitan's enabled checkpoint manager, before its methods are intercepted.
        write_timeout_s: The longest time that a group may take to write a checkpoint.
    """

    def __init__(self, checkpointer: Any, write_timeout_s: float) -> None:
        self._checkpointer = checkpointer
        self._write_timeout_s = write_timeout_s
        self._load = checkpointer.load
        self._save = checkpointer.save
        self.folder: str = checkpointer.folder
        self.initial_path: str | None = getattr(checkpointer, "initial_load_path", None)
        self.load_only: bool = getattr(checkpointer, "load_only", False)
        self._start_pruning: Callable[[int, Pruning], object] = lambda _, prune: prune(
            lambda step, keep: True
        )
        self._may_prune: Callable[[int], bool] = lambda step: False
        """The rule of the pruning that is running."""
        self._saving = 0
        self._upload: Future[Any] | None = None
        self._files_before: list[Any] = []
        """On rank 0, the files of a complete checkpoint that the running save overwrites."""
        self._unfinished_since: dict[str, float] = {}
        if (storage := getattr(checkpointer, "_storage", None)) is not None:
            storage.isfile = _is_file  # Its own takes any error for a missing mark.
        self.set_entry("dataloader", None)
        self.excluded: Sequence[str] = tuple(getattr(checkpointer, "exclude_from_loading", ()))
        if (queue := getattr(checkpointer, "purge_queue", None)) is not None:
            put = queue.put

            def put_unless_needed(item: Any) -> Any:
                is_needed = isinstance(item, str) and not self._may_delete(item)
                return None if is_needed else put(item)

            queue.put = put_unless_needed
        if (purge := getattr(checkpointer, "_purge_stale_checkpoints", None)) is not None:
            checkpointer._purge_stale_checkpoints = partial(self._purge_later, purge)

    def _purge_later(self, purge: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        """Take torchtitan's search for old checkpoints, which asks about each of them, off the training thread."""
        keep = self.keep

        def prune(is_superseded: Callable[[int, int], bool]) -> None:
            self._may_prune = lambda step: is_superseded(step, keep)
            purge(*args, **kwargs)

        if keep > 0:
            self._start_pruning(self._saving, prune)

    def _may_delete(self, path: str) -> bool:
        """Return False for a checkpoint that is still needed, or an unfinished one that another group may be writing.

        torchtitan assumes that it is the only writer, and offers such a folder for deletion at every save. The age is
        measured from the first offer, so the storage's clock does not matter.
        """
        match = re.search(r"step-(\d+)/?$", path)
        if self._is_complete(path):
            return match is None or self._may_prune(int(match[1]))
        if match and int(match[1]) >= self._saving:
            return False  # This run is writing it, or will.
        now = time.monotonic()
        return now - self._unfinished_since.setdefault(path, now) > self._write_timeout_s

    def _take_futures(self) -> None:
        """Keep the errors of a background save from torchtitan, which would raise them in its next step or in ``close``.

        If the staging fails, so does the upload.
        """
        self._upload = getattr(self._checkpointer, "save_future", None)
        if self._upload is not None:
            self._checkpointer.save_future = _end_of(self._upload)
        if (staging := getattr(self._checkpointer, "staging_future", None)) is not None:
            self._checkpointer.staging_future = _end_of(staging)

    def _is_complete(self, path: str) -> bool:
        # Each checkpoint manager of 0.4 has its own completion markers.
        if hasattr(self._checkpointer, "_is_valid_checkpoint"):
            return self._checkpointer._is_valid_checkpoint(path)
        return any(_is_file(f"{path}/{mark}") for mark in _MARKS)

    def _files_in(self, path: str) -> list[Any]:
        """Return the names, sizes and times of a checkpoint's files. Raises what the storage's library does."""
        files, folder = url_to_fs(path)
        files.invalidate_cache()  # Other groups may have written since.
        return files.ls(folder, detail=True)

    # --- CheckpointPort, which documents these -------------------------------------------------------------------------

    @property
    def keep(self) -> int:
        return getattr(self._checkpointer, "keep_latest_k", 0)

    def prune_through(self, start: Callable[[int, Pruning], object]) -> None:
        self._start_pruning = start

    def list_folder(self) -> list[str]:
        storage, folder = storage_at(self.folder)
        return storage.names(folder)

    def complete_steps(self, known: Collection[int] = ()) -> list[int]:
        names = self.list_folder()
        steps = {int(match[1]) for name in names if (match := re.fullmatch(r"step-(\d+)", name))}
        is_candidate = getattr(self._checkpointer, "_is_resumable_checkpoint", self._is_complete)
        storage, root = storage_at(self.folder)

        def is_complete(step: int) -> bool:
            if step in known or is_candidate(self.path_of(step)):
                return True
            # A client of NFS remembers that a file was missing, until it lists the folder again.
            return bool(storage.names(f"{root}/step-{step}")) and is_candidate(self.path_of(step))

        return sorted(filter(is_complete, steps), reverse=True)

    def path_of(self, step: int, last_step: bool = False) -> str:
        if last_step and hasattr(self._checkpointer, "_create_last_step_id"):
            return self._checkpointer._create_last_step_id(step)
        return os.path.join(self.folder, f"step-{step}")

    def is_export(self, step: int) -> bool:
        return _is_file(f"{self.path_of(step)}/{_EXPORT_MARK}")

    def remove(self, step: int, last_step: bool) -> None:
        path = self.path_of(step, last_step)
        with contextlib.suppress(Exception):  # Each library behind fsspec has its own exceptions.
            files, folder = url_to_fs(path)
            files.invalidate_cache()
            if not last_step and self.is_export(step):
                return  # A shorter run has ended with it, and its files have other names than this save's.
            # Only torch's format is set aside before a save. Another may have its old mark beside new files.
            # Any other complete checkpoint stays: it may be that of a group that has taken the save over.
            may_be_mixed = step == self._saving and bool(self._files_before)
            if (may_be_mixed and self._files_in(path) != self._files_before) or not self._is_complete(path):
                remove_failed_save(folder, files if "://" in path else None)

    def is_due(self, step: int, last_step: bool) -> bool:
        return self._checkpointer._should_save(step, last_step)

    def made_due(self) -> AbstractContextManager[None]:
        return replaced(self._checkpointer, interval=1, keep_latest_k=0)

    def in_foreground(self) -> AbstractContextManager[None]:
        if (mode := getattr(self._checkpointer, "async_mode", None)) is None:
            return contextlib.nullcontext()
        self.wait_for_staging()
        return replaced(self._checkpointer, async_mode=mode.__class__("disabled"))

    def set_entry(self, name: str, state: Stateful | None) -> None:
        if state is None:
            self._checkpointer.states.pop(name, None)
        else:
            self._checkpointer.states[name] = state

    def states_to_save(self, last_step: bool) -> dict[str, Stateful]:
        only_model = last_step and getattr(self._checkpointer, "last_save_model_only", False)
        return {
            name: state
            for name, state in self._checkpointer.states.items()
            if isinstance(state, Stateful) and (name == "model" or not only_model)
        }

    def keep_train_state(self) -> AbstractContextManager[None]:
        states = self._checkpointer.states
        kept = {name: copy.deepcopy(states[name].state_dict()) for name in states.keys() & {"train_state"}}
        return replaced(self._checkpointer, states=states | kept)

    def loading(self, excluded: Sequence[str], data_only: Stateful | None) -> AbstractContextManager[None]:
        if not self.excluded:
            return contextlib.nullcontext()
        names = set(excluded) - {"dataloader"}
        states = self._checkpointer.states
        if "train_state" in excluded and "dataloader" not in excluded:
            names.remove("train_state")
            states = states | {"train_state": data_only}
        return replaced(self._checkpointer, exclude_from_loading=sorted(names), states=states)

    def reading(self, subfolder: str) -> AbstractContextManager[None]:
        return replaced(self._checkpointer, folder=os.path.join(self.folder, subfolder))

    def load(self, step: int) -> bool:
        # Lookups are repeated on the spot. A rank that failed in one would leave the others in torch's collectives.
        with contextlib.ExitStack() as stack:
            place = self.initial_path if step == -1 and self.initial_path else self._checkpointer.folder
            stack.enter_context(revealing_errors(place, retries=True))
            # From 0.3 on, torchtitan asks fsspec about a URL.
            if (queries := sys.modules.get("torchtitan.tools.filesystem")) is not None:
                stack.enter_context(replaced(queries, exists=_is_dir_when_known, isdir=_is_dir_when_known))
            if (storage := getattr(self._checkpointer, "_storage", None)) is not None:
                stack.enter_context(replaced(storage, isfile=_is_file_when_known))
            return self._load(step)

    def save(self, step: int, last_step: bool) -> bool:
        self._saving = step
        files, _ = url_to_fs(self.folder)
        files.invalidate_cache()  # Other groups may have written since.
        self._files_before = []
        if not dist.is_initialized() or dist.get_rank() == 0:
            path = self.path_of(step, last_step)
            with contextlib.suppress(Exception):  # Usually there is no such folder.
                found = self._files_in(path)
                self._files_before = found if self._is_complete(path) else []
        supply_stager(self._checkpointer)
        try:
            return bool(self._save(step, last_step=last_step))
        finally:
            self._take_futures()

    def is_asynchronous(self) -> bool:
        # Not every checkpoint manager of 0.4 has a mode.
        mode = getattr(self._checkpointer, "async_mode", "disabled")
        return mode != "disabled" or self.upload() is not None

    def wait_for_staging(self) -> None:
        self._checkpointer.maybe_wait_for_staging()

    def upload(self, *, forget: bool = False) -> Future[Any] | None:
        future = self._upload
        if forget:
            self._upload = None
            self._checkpointer.save_future = None
        return future


def _is_file(location: str) -> bool:
    storage, path = storage_at(location)
    return storage.is_file(path)


def _is_file_when_known(location: str) -> bool:
    storage, path = storage_at(location)
    return retried(lambda: storage.is_file(path), storage.describe(path))


def _is_dir_when_known(location: str) -> bool:
    storage, path = storage_at(location)
    return retried(lambda: storage.is_dir(path), storage.describe(path))


def _end_of(future: Future[Any]) -> Future[None]:
    """Return a future that succeeds when ``future`` ends in any way."""
    end = Future[None]()
    future.add_done_callback(lambda _: end.set_result(None))
    return end
