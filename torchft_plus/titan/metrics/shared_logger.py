"""A metrics logger that runs in every group, but writes only while its group is the first in the quorum."""

from __future__ import annotations

import atexit
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any, Protocol

from torchft_plus.titan.metrics.handover import Handover, Row, Term

logger = logging.getLogger(__name__)

KEPT_ROWS = 1000
_SAVED_ROWS = 64
"""A checkpoint holds this many rows, because the sink may lag behind. wandb sends its rows only every 15 s."""
CLOSE_TIMEOUT_S = 60.0
"""The wait for TensorBoard or W&B to take TorchTitan's last metrics."""
_RETRY_PAUSE_S = 30.0


class Sink(Protocol):
    """A destination for rows. Its methods are called on one thread, and may block or raise."""

    name: str
    first_missing: int | None
    """The step after the last one that earlier writers have left, or None if that is unknown. Valid after a ``write``."""

    def open(self, term: Term) -> int:
        """Start writing, and return the first step that still needs to be written."""
        ...

    def write(self, rows: Sequence[Row]) -> None:
        """Append one or more rows."""
        ...

    def close(self, done: bool) -> None:
        """Stop writing, if the sink is open. ``done`` is True if training has finished."""
        ...


class SharedLogger:
    """Replaces one of torchtitan's loggers. The sink runs on its own thread, so training never waits for it.

    Every group keeps its most recent rows, so that a new writer can add those that the previous writer did not
    write.

    Args:
        sink: The destination for rows.
        tag: torchtitan's prefix for all metric names.
    """

    def __init__(self, sink: Sink, tag: str | None = None) -> None:
        self.sink_name = sink.name
        self.on_handover: list[Callable[[Handover], None]] = []
        """Called on the sink's thread."""
        self._sink = sink
        self._prefix = "" if tag is None else f"{tag}/"
        self._pending: list[Row] = []
        """Rows that validation may still add to, or whose window is not committed yet."""
        self._committed_step = 0
        """The step of the last ``committed``. If it goes back, the later rows are dropped."""
        self._changed = threading.Condition()
        """Guards the fields below, which the sink's thread shares."""
        self._rows: list[Row] = []
        """The newest committed rows. The list is replaced and never changed, so the sink's thread reads it unlocked."""
        self._term: Term | None = None
        """This group's term as the writer, or None while another group writes."""
        self._has_update = False
        """Wakes the sink's thread, which clears it."""
        self._closing = False
        """Set for good by ``close``. The sink's thread then makes one last try."""
        self._done = False
        """Whether the last step of the training is committed."""
        self._is_awaited = False
        """Set by ``settle``, until the sink's thread has made a new try."""
        self._has_failed = False
        """The result of the last try that ``settle`` has asked for."""
        self._thread = threading.Thread(target=self._run, name="torchft_plus-metrics", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # torchtitan does not close its loggers when a group is asked to leave.

    def restore(self, rows: Sequence[Sequence[Any]]) -> None:
        """Take a result of ``to_save``, before the first step. The writer adds those rows that the sink lacks."""
        with self._changed:
            self._rows = [Row(*row) for row in rows]

    def log(self, metrics: Mapping[str, Any], step: int) -> None:
        """Record values for ``step``. They are written after the next commit."""
        # The step has gone back, so those rows belong to a window that was not committed.
        while self._pending and self._pending[-1].step > step:
            self._pending.pop()
        if not self._pending or self._pending[-1].step < step:
            self._pending.append(Row(step, time.time(), {}))
        for name, value in metrics.items():
            # Read a tensor now, because it may change before the row is written.
            is_scalar_tensor = hasattr(value, "numel") and value.numel() == 1
            self._pending[-1].values[self._prefix + name] = value.item() if is_scalar_tensor else value

    def committed(self, step: int, term: Term | None, done: bool = False) -> None:
        """Mark all rows up to ``step`` as committed.

        ``term`` is None if another group is the writer. ``done`` is True for the last step.
        """
        ready = [row for row in self._pending if row.step <= step]
        del self._pending[: len(ready)]
        with self._changed:
            if step < self._committed_step:
                self._rows = [row for row in self._rows if row.step <= step]
            if ready:
                self._rows = self._rows[-KEPT_ROWS:] + ready
            has_rows_to_write = bool(ready) and term is not None
            if term != self._term or has_rows_to_write:
                self._has_update = True
                self._changed.notify_all()
            self._committed_step = step
            self._term = term
            self._done = done

    def to_save(self, step: int) -> list[Row]:
        """Return the last rows up to ``step``. They may not be written yet, and a resumed run does not log them again."""
        rows = [row for row in (*self._rows, *self._pending) if row.step <= step][-_SAVED_ROWS:]
        return [row._replace(values=_numbers_in(row.values)) for row in rows]

    def settle(self) -> bool:
        """Wait at most ``CLOSE_TIMEOUT_S``, and return whether the sink has taken the rows that are complete."""
        with self._changed:
            if self._term is None or self._closing:
                return True
            self._has_update = True
            self._is_awaited = True
            self._changed.notify_all()
            has_tried = self._changed.wait_for(lambda: not self._is_awaited, CLOSE_TIMEOUT_S)
            return has_tried and not self._has_failed

    def close(self) -> None:
        """Flush the committed rows, waiting at most ``CLOSE_TIMEOUT_S``. Idempotent."""
        with self._changed:
            if self._closing:
                return
            self.committed(self._committed_step, self._term, self._done)
            self._has_update = True
            self._closing = True
            self._changed.notify_all()
        self._thread.join(CLOSE_TIMEOUT_S)
        if self._thread.is_alive():
            logger.warning("the last metrics were not written in %.0f s, and are dropped", CLOSE_TIMEOUT_S)

    def _run(self) -> None:
        """Keep the sink open while this group is the writer, and write the rows that it lacks. Runs on the sink's thread."""
        opened: Term | None = None  # The term that the sink is open for. None after a failure.
        failed_at: float | None = None  # The time of the last failure, unless a write has succeeded since.
        wanted = 0  # The first step that the sink still needs.
        has_written = False  # Whether the sink has taken a row since it was opened.
        closing = False
        while not closing:
            with self._changed:
                self._changed.wait_for(lambda: self._has_update)
                self._has_update = False
                rows = self._rows
                term = self._term
                closing = self._closing
                done = self._done
                is_awaited = self._is_awaited
            has_just_failed = failed_at is not None and time.monotonic() < failed_at + _RETRY_PAUSE_S
            # The rows are kept, so a later try writes them. The end of training and closing are the last chances.
            is_last_chance = is_awaited or closing
            if term and has_just_failed and not is_last_chance:
                continue
            try:
                if term is None or term != opened:
                    self._sink.close(done=False)
                    if term is not None:
                        wanted = self._sink.open(term)
                        has_written = False
                        # Register again, to run before the exit handler that wandb has just added.
                        atexit.register(self.close)
                    opened = term
                new = [] if term is None else [row for row in rows if row.step >= wanted]
                if term is not None and new:
                    self._sink.write(new)
                    wanted = new[-1].step + 1
                    failed_at = None
                    if not has_written:
                        has_written = True
                        self._announce(
                            Handover(self.sink_name, term, self._sink.first_missing, rows, new[0].step)
                        )
                if closing:
                    self._sink.close(done)
            except Exception as error:  # noqa: BLE001 - Training must continue after any failure of a sink.
                if failed_at is None:
                    logger.warning(
                        "could not write metrics, and will retry later: %s: %s", type(error).__name__, error
                    )
                opened = None
                failed_at = time.monotonic()
            if is_awaited:
                with self._changed:
                    self._is_awaited = False
                    self._has_failed = opened != term
                    self._changed.notify_all()

    def _announce(self, handover: Handover) -> None:
        for listener in self.on_handover:
            listener(handover)


def _numbers_in(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: int(value) if isinstance(value, Integral) else float(value)
        for name, value in values.items()
        if isinstance(value, Real)
    }
