"""Keeps torchtitan's profilers at the run's step. They only count calls, but a group may repeat or miss steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any


class Profiler:
    """Stands in for one of torchtitan's profilers, and starts a new one after steps that this group has not computed.

    Args:
        start: Returns the block of a profiler that begins after the given step. It yields None if that is disabled.
        discard: Keeps a profiler from writing the trace that it is recording.
        step: The number of completed steps.
        entered: Holds this object while the trainer is within its block.
    """

    def __init__(
        self,
        start: Callable[[int], AbstractContextManager[Any]],
        discard: Callable[[Any], None],
        step: int,
        entered: list[Profiler],
    ) -> None:
        self._start = start
        self._discard = discard
        self._entered = entered
        self._stack = ExitStack()
        self._stock: Any = None
        self._step: int | None = step
        """The last step that the running profiler has counted, or None if there is none."""
        self._completed: int | None = None

    def __enter__(self) -> Profiler:
        assert self._step is not None
        self._start_after(self._step)
        self._entered.append(self)
        return self

    def __exit__(self, *error: Any) -> None:
        self._entered.remove(self)
        self._stack.__exit__(*error)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stock, name)

    def step_begins(self, step: int) -> None:
        """Call when this group begins to compute a step."""
        if self._step != step - 1:
            self.interrupt()
            self._start_after(step - 1)

    def step_completed(self, step: int) -> None:
        """Call when the step counts."""
        self._completed = step

    def interrupt(self) -> None:
        """Stop until the next ``step_begins``. An unfinished trace is dropped, because its name would be of another step."""
        if self._step is not None:
            self._discard(self._stock)
            self._step = None
            self._stack.close()

    def step(self) -> None:
        """Advance the profiler if the next step has been completed. torchtitan calls this after each attempt."""
        if self._step is not None and self._completed == self._step + 1:
            self._step = self._completed
            if self._stock is not None:
                self._stock.step()

    def _start_after(self, step: int) -> None:
        self._step = step
        self._completed = None
        self._stock = self._stack.enter_context(self._start(step))
