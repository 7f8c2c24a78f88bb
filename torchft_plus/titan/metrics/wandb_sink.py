"""One run of Weights & Biases that each new writer resumes."""

from __future__ import annotations

import importlib
import logging
import os
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torchft_plus.titan.metrics.handover import Row, Term
from torchft_plus.titan.metrics.shared_logger import CLOSE_TIMEOUT_S
from torchft_plus.titan.metrics.wandb_files import WriterFiles

logger = logging.getLogger(__name__)

_FLUSH_EVERY_S = 0.1
"""By default wandb buffers its file for 15 s, which may be more steps than a checkpoint holds."""
_VARIABLES = {
    "entity": "WANDB_TEAM",
    "name": "WANDB_RUN_NAME",
    "notes": "WANDB_RUN_NOTES",
    "group": "WANDB_RUN_GROUP",
    "job_type": "WANDB_RUN_JOB_TYPE",
}


class WandbSink:
    """See ``Sink``. Reads the same environment variables as torchtitan's own logger.

    Args:
        folder: The folder that all groups share. wandb's local files go into ``folder/<run id>/rank``.
        config: The configuration to show for the run.
        rank: Suffix of the run id. Empty unless all ranks write.

    Raises:
        ImportError: wandb is not installed.
    """

    name = "W&B"

    def __init__(self, folder: str, config: dict[str, Any] | None, rank: str = "") -> None:
        self._wandb = importlib.import_module("wandb")
        self._base = folder
        self._config = config
        self._rank = rank
        self._folder = ""
        # Remove these from the environment, or wandb would rewind or fork the run again for each writer.
        self._branch = {
            key: value
            for key in ("resume_from", "fork_from")
            if (value := os.environ.pop(f"WANDB_{key.upper()}", ""))
        }
        self._id = ""
        self._run: Any = None
        self._offline_files: WriterFiles | None = None
        self.first_missing: int | None = None
        self._next_step: int | None = None
        """The first step that the server accepts, or None while that is unknown."""
        self._resumed_step: int | None = None
        """The step that the run resumed from, if this group is its first writer since then."""

    def open(self, term: Term) -> int:
        """See ``Sink``."""
        first = not self._id and term.from_step == term.start_step
        self._id = self._run_id(term)
        self._folder = os.path.join(self._base, term.run_id, self._rank)
        # This comes first, because wandb takes seconds to start, in which this group may die.
        files = WriterFiles(Path(self._folder, "wandb"), self._id)
        run = self._init(self._branch if first else {}, ends_run=False)
        self._run = run
        self._resumed_step = term.start_step if first else None
        self._offline_files = None
        if run.disabled:
            self._next_step = term.from_step
            self.first_missing = term.from_step + 1
            return term.from_step
        files.set_file(str(run.settings.sync_file))
        if run.offline:
            return self._open_offline(term, files, is_first=first)
        wanted: int = run.step
        # Recent clients report step 0 for a resumed run until something has been logged.
        is_known = wanted or not run.resumed
        self._next_step = wanted if is_known else None
        self.first_missing = self._next_step
        self._warn_if_points_are_kept(wanted)
        return wanted

    def _open_offline(self, term: Term, files: WriterFiles, is_first: bool) -> int:
        """Return the first step to write, from the earlier writers' files. There is no server to ask."""
        self._offline_files = files
        is_fresh = term.from_step == term.start_step and not term.is_resumed
        if is_first and self._branch:
            self.first_missing = term.start_step + 1
        else:
            wanted = files.continue_earlier_files()
            self.first_missing = 0 if wanted is None and is_fresh else wanted
        if self.first_missing is None:
            # Repeat no row, since `wandb sync` would move all later ones. A start's last row is usually written.
            self._next_step = max(term.from_step, term.start_step + 1)
        else:
            self._next_step = self.first_missing
            self._warn_if_points_are_kept(self.first_missing)
        return self._next_step

    def write(self, rows: Sequence[Row]) -> None:
        """See ``Sink``."""
        if (files := self._offline_files) is not None:
            if files.is_replaced:
                raise FileExistsError(f"another group has started writing to {self._folder}")
            files.drop_late_rows()
        for row in rows:
            if self._next_step is None or row.step >= self._next_step:
                self._run.log(dict(row.values), step=row.step, commit=True)
            if self._next_step is None:
                wanted = int(self._run.step)
                self._next_step = wanted
                if wanted > row.step + 1:
                    # The client has dropped the row, because the server has later ones.
                    self.first_missing = wanted
                    self._warn_if_points_are_kept(wanted)

    def _warn_if_points_are_kept(self, wanted: int) -> None:
        if self._resumed_step is not None and wanted > self._resumed_step + 1:
            logger.warning(
                "Weights & Biases cannot overwrite existing points: new ones follow from step %d", wanted
            )

    def close(self, done: bool) -> None:
        """See ``Sink``."""
        run = self._run
        self._run = None
        if run is None:
            return
        online = not (run.offline or run.disabled)
        run.finish()
        if self._offline_files is not None:
            self._offline_files.drop_late_rows()
        if done and online:  # Whether finishing ends the run can only be set in init, so reopen it.
            self._init({}, ends_run=True).finish()

    def _run_id(self, term: Term) -> str:
        name = self._branch.get("resume_from", "").partition("?")[0] or term.run_id
        if fork := self._branch.get("fork_from"):
            name += f"-{zlib.crc32(fork.encode()):08x}"
        name = os.environ.get("WANDB_RUN_ID") or name
        return f"{name}-{self._rank}" if self._rank else name

    def _init(self, branch: dict[str, str], ends_run: bool) -> Any:
        wanted = {
            "x_update_finish_state": ends_run,
            "finish_timeout": CLOSE_TIMEOUT_S,
            "x_transaction_log_flush_interval": _FLUSH_EVERY_S,
        }
        known = getattr(self._wandb.Settings, "model_fields", ())  # Older versions lack these settings.
        tags = [tag.strip() for tag in os.environ.get("WANDB_RUN_TAGS", "").split(",") if tag.strip()]
        return self._wandb.init(
            id=self._id,
            project=os.environ.get("WANDB_PROJECT", "torchtitan"),
            tags=tags or None,
            dir=self._folder,
            config=self._config,
            settings=self._wandb.Settings(**{key: value for key, value in wanted.items() if key in known}),
            **{key: os.environ.get(variable) for key, variable in _VARIABLES.items()},
            **(branch or {"resume": "allow"}),
        )
