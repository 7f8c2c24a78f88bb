"""Checkpoint I/O that tolerates a slow, full or damaged disk as long as the run can continue."""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import shutil
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from fsspec.core import url_to_fs
from torch.distributed.checkpoint.api import CheckpointException

from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from torchft_plus.config.strict_table import ConfigError

logger = logging.getLogger(__name__)

_MAX_TRIES = 100
_ANSWER_BYTES = 24 * _MAX_TRIES


class Disk:
    """Loads and saves checkpoints for one rank. All ranks of a group must make the same calls.

    Args:
        trainer: The ``FaultTolerantMixin``, before its checkpointer's methods are wrapped.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._checkpointer = trainer.checkpointer
        self._stock_load, self._stock_save = trainer.checkpointer.load, trainer.checkpointer.save
        self.warnings: list[str] = []
        """Warnings from loading, kept until the event log exists."""

    # --- loading -----------------------------------------------------------------------------------------------------

    def load(self, step: int) -> bool:
        """Load the checkpoint of ``step`` or, for -1, the newest intact one. Loads nothing if peers hold the state.

        Raises:
            ConfigError: Checkpoints exist, but training cannot resume from any of them.
        """
        if self._trainer.relies_on_peers:
            logger.info("other groups hold the state: no checkpoint is read")
            return False
        steps: list[int] = by_leader(self._steps, self._trainer.device) if self._checkpointer.enable else []
        if not steps:
            return self._trainer.checkpoints.load(self._stock_load, step)
        # Do not fall back to a seed checkpoint: it holds only a model, and would leave the optimizer with parts of a
        # damaged checkpoint.
        steps = ([one for one in steps if one] or steps) if step == -1 else [step]
        if any(self._load_whole(one) for one in steps):
            return True
        raise ConfigError(
            f"{self.warnings[-1]}, and there is no other to try: restore one, or name another checkpoint.folder."
        )

    def _steps(self) -> list[int]:
        """Return the steps of the completely written checkpoints, newest first."""
        files, folder = url_to_fs(self._checkpointer.folder)
        paths: list[str] = files.ls(folder, detail=False) if files.isdir(folder) else []
        marks = (".metadata", "model.safetensors.index.json")
        complete = (path for path in paths if any(files.isfile(f"{path}/{mark}") for mark in marks))
        return sorted(
            (int(match[1]) for path in complete if (match := re.search(r"/step-(\d+)$", path))), reverse=True
        )[:_MAX_TRIES]

    def _load_whole(self, step: int) -> bool:
        path = self._path(step)
        try:
            return self._trainer.checkpoints.load(self._stock_load, step)
        except FormatError as error:
            raise ConfigError(f"training cannot go on from {path}: {error}.") from error
        except CheckpointException as error:  # torch raises it on all ranks of the group.
            cause = _cause(error)
            if (
                "Missing key" in cause
                or "Size mismatch" in cause
                or os.path.exists(f"{path}/model.safetensors.index.json")
            ):
                raise ConfigError(
                    f"training cannot go on from {path}, which is of another model or, by checkpoint.last_save_model_only,"
                    f" holds only a model ({cause}): name an older one by checkpoint.load_step, or another checkpoint.folder."
                ) from error
            self.warnings.append(f"the checkpoint {path} is damaged ({cause})")
            logger.error("%s: it is passed over", self.warnings[-1])
            return False

    # --- saving ------------------------------------------------------------------------------------------------------

    def save(self, step: int, last_step: bool, head: Head | None) -> Any:
        """Save ``head`` if a checkpoint is due; None means that another group writes. Only the final save raises on failure."""
        if head is None or not self._checkpointer._should_save(step, last_step):
            return False
        manager = self._trainer.manager
        if dist.get_rank() == 0:
            manager.events.emit("saving", step=step, last=last_step)
        with manager.busy("saving"):
            self._await_upload()
            try:
                result = self._trainer.checkpoints.save(
                    self._stock_save, step, last_step, head, manager.disk_saved
                )
            except (CheckpointException, OSError) as error:
                self._failed(step, error, last_step)
                if last_step:
                    raise
                return False
        if (upload := getattr(self._checkpointer, "save_future", None)) is not None:
            upload.add_done_callback(
                lambda ended: ended.exception() and self._failed(step, ended.exception(), False)
            )
        manager.events.emit("saved", step=step, last=last_step)
        return result

    def save_before_leaving(self, step: int, head: Head) -> None:
        """Write a checkpoint unless it was due anyway, or another group that leaves has begun the same."""
        if not self._checkpointer.enable or getattr(self._checkpointer, "load_only", False):
            reason = "load_only is true" if self._checkpointer.enable else "enable is false"
            text = f"no checkpoint is written before leaving, because checkpoint.{reason}"
            logger.warning("step %d: %s", step, text)
            if dist.get_rank() == 0:
                self._trainer.manager.events.emit("warning", text=text)
            return
        with self._trainer.manager.busy("saving"):
            if not self._checkpointer._should_save(step) and by_leader(
                lambda: self._claim(step), self._trainer.device
            ):
                self._checkpointer.interval = 1
                self.save(step, False, head)
            self._await_upload()

    def _claim(self, step: int) -> bool:
        if "://" in self._path(step):
            return self._trainer.manager.participating_rank() == 0
        with contextlib.suppress(OSError):
            os.makedirs(self._path(step))
            return True
        return not os.path.exists(self._path(step))  # Saving will then fail too, and report why.

    def _await_upload(self) -> None:
        """Wait for an asynchronous save and clear it, since torchtitan would raise its failure again in every later save."""
        upload = getattr(self._checkpointer, "save_future", None)
        if upload is not None:
            upload.exception(self._trainer.plugin.fault_tolerance.busy_timeout_ms / 1000)
            self._checkpointer.save_future = None

    def _failed(self, step: int, error: BaseException, last_step: bool) -> None:
        text = f"a checkpoint could not be written ({_cause(error)})"
        logger.error("step %d: %s", step, text)
        if dist.get_rank() == 0:
            self._trainer.manager.events.emit("not_saved", step=step, last=last_step, text=text)
            # A partial checkpoint would use disk space and count among the newest ones that are kept.
            shutil.rmtree(self._path(step), ignore_errors=True)

    def _path(self, step: int) -> str:
        return self._checkpointer._create_checkpoint_id(step)


def by_leader(decide: Callable[[], Any], device: torch.device) -> Any:
    """Run ``decide`` on rank 0 and broadcast its result, a list of integers or a bool, to the group. Collective."""
    text = json.dumps(decide()) if dist.get_rank() == 0 else ""
    data = torch.tensor(list(text.ljust(_ANSWER_BYTES).encode()), dtype=torch.uint8, device=device)
    dist.broadcast(data, 0)
    return json.loads(bytes(data.tolist()))


def _cause(error: BaseException) -> str:
    if isinstance(error, CheckpointException):
        error = next(iter(error.failures.values()))[0]
    if isinstance(error.__context__, OSError):  # torch's writer hides a full disk behind an error of its own.
        error = error.__context__
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
