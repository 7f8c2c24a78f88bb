"""One run of Weights & Biases that each new writer resumes."""

from __future__ import annotations

import importlib
import os
import zlib
from collections.abc import Sequence
from typing import Any

from torchft_plus.core.loggers import get_logger
from torchft_plus.titan.metrics.curve import CLOSE_TIMEOUT_S, Row, Term

logger = get_logger("titan.metrics.wandb_sink")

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
        folder: The folder for wandb's local files.
        config: The configuration to show for the run.
        rank: Suffix of the run id. Empty unless all ranks write.

    Raises:
        ImportError: wandb is not installed.
    """

    def __init__(self, folder: str, config: dict[str, Any] | None, rank: str = "") -> None:
        self._wandb = importlib.import_module("wandb")
        self._folder, self._config, self._rank = folder, config, rank
        # Remove these from the environment, or wandb would rewind or fork the run again for each writer.
        self._branch = {
            key: value
            for key in ("resume_from", "fork_from")
            if (value := os.environ.pop(f"WANDB_{key.upper()}", ""))
        }
        self._id = ""
        self._run: Any = None
        self._next_step: int | None = None
        """The first step that the server accepts, or None while that is unknown."""
        self._resumed_step: int | None = None
        """The step that the run resumed from, if this group is its first writer since then."""

    def open(self, term: Term) -> int:
        """See ``Sink``."""
        first = not self._id and term.from_step == term.start_step
        self._id = self._run_id(term)
        run = self._run = self._init(self._branch if first else {}, ends_run=False)
        self._resumed_step = term.start_step if first else None
        if run.offline or run.disabled:  # There is no server to ask which steps it has.
            self._next_step = term.from_step
            return term.from_step
        # Recent clients report step 0 for a resumed run until something has been logged.
        wanted: int = run.step
        self._next_step = wanted if wanted or not run.resumed else None
        self._warn_if_points_are_kept(wanted)
        return wanted

    def write(self, rows: Sequence[Row]) -> None:
        """See ``Sink``."""
        for row in rows:
            if self._next_step is None or row.step >= self._next_step:
                self._run.log(dict(row.values), step=row.step, commit=True)
            if self._next_step is None:
                wanted = self._next_step = int(self._run.step)
                if wanted > row.step + 1:
                    # The client has dropped the row, because the server has later ones.
                    self._warn_if_points_are_kept(wanted)

    def _warn_if_points_are_kept(self, wanted: int) -> None:
        if self._resumed_step is not None and wanted > self._resumed_step + 1:
            logger.warning(
                "Weights & Biases cannot overwrite existing points: new ones follow from step %d", wanted
            )

    def close(self, done: bool) -> None:
        """See ``Sink``."""
        run, self._run = self._run, None
        if run is None:
            return
        online = not (run.offline or run.disabled)
        run.finish()
        if done and online:  # Whether finishing ends the run can only be set in init, so reopen it.
            self._init({}, ends_run=True).finish()

    def _run_id(self, term: Term) -> str:
        name = self._branch.get("resume_from", "").partition("?")[0] or term.run_id
        if fork := self._branch.get("fork_from"):
            name += f"-{zlib.crc32(fork.encode()):08x}"
        name = os.environ.get("WANDB_RUN_ID") or name
        return f"{name}-{self._rank}" if self._rank else name

    def _init(self, branch: dict[str, str], ends_run: bool) -> Any:
        os.makedirs(self._folder, exist_ok=True)
        wanted = {"x_update_finish_state": ends_run, "finish_timeout": CLOSE_TIMEOUT_S}
        known = getattr(self._wandb.Settings, "model_fields", ())  # Older versions lack these settings.
        tags = os.environ.get("WANDB_RUN_TAGS")
        return self._wandb.init(
            id=self._id,
            project=os.environ.get("WANDB_PROJECT", "torchtitan"),
            tags=tags.split(",") if tags else None,
            dir=self._folder,
            config=self._config,
            settings=self._wandb.Settings(**{key: value for key, value in wanted.items() if key in known}),
            **{key: os.environ.get(variable) for key, variable in _VARIABLES.items()},
            **(branch or {"resume": "allow"}),
        )
