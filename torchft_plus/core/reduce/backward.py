"""Detects the end of a backward through the autograd engine, independently of what the forward returned.

The engine runs the callbacks of a *graph task* (one call of ``backward``) when the task completes. A callback queued
from a hook belongs to the innermost running task. Under reentrant checkpointing, or in a custom function that calls
``backward``, that task is nested in the script's own backward, and its end is not the end of the step.

While the callbacks of a nested task run, the node that started it is still being evaluated on this thread. So a task
without such a node is the outermost one. For a nested task, the check is repeated for the outer task, from the next
node that it evaluates.

A backward does not end the step if no parameter accumulates in it, if it runs under ``no_sync()`` or inside a wrapped
forward, or if it bypasses outputs that still await their own (a chunked loss). If none ends the step,
``Optimizer.step`` does. Compiled autograd runs no callbacks and is rejected. So are gradients that arrive late from
more than 60 nested backwards.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

_engine: Any = torch.autograd.Variable._execution_engine  # pyright: ignore
current_task: Callable[[], int] = torch._C._current_graph_task_id  # pyright: ignore
"""Return the id of the innermost graph task on this thread, or -1 outside any backward."""
_current_node: Callable[[], Any] = torch._C._current_autograd_node  # pyright: ignore
untraced: Any = torch.compiler.disable  # pyright: ignore[reportUnknownMemberType]
"""Decorator that keeps a function and its callees out of ``torch.compile``, even if a script compiles its whole step."""


def at_end_of_task(callback: Callable[[], None]) -> None:
    """Call ``callback`` when this thread's graph task completes, before the step is finished."""
    _engine.queue_callback(callback)


class BackwardWatch:
    """Call ``ended`` once at the end of the backward that ends a step, for all wrapped models of one Manager.

    Hooks identify that backward by calling ``ends``, from the backward itself or from a task nested in it. All methods
    may be called on any thread of the engine.

    Args:
        ended: called after the engine has finished everything else in that backward. Its exceptions propagate out of
            ``backward()``.
        began: called when a task is entered while no other task is tracked.
    """

    def __init__(self, ended: Callable[[], None], began: Callable[[], None] = lambda: None) -> None:
        self._ended = ended
        self._began = began
        self._lock = threading.Lock()
        self._running: dict[int, bool] = {}
        """The tasks that are known to be running, each with whether its end is the end of the step."""

    def enter(self) -> int:
        """Track the current task until it ends, and return its id."""
        task = current_task()
        with self._lock:
            if task in self._running:
                return task
            is_first = not self._running
            self._running[task] = False
        if is_first:
            self._began()
        _engine.queue_callback(partial(self._last_of, task))
        return task

    def ends(self, task: int) -> None:
        """Make the step end with ``task``, or with the outermost task that encloses it."""
        with self._lock:
            if task in self._running:
                self._running[task] = True

    def is_running(self, task: int) -> bool:
        """Return True from ``enter`` to the end of the task."""
        return task in self._running

    def forget_failed(self) -> None:
        """Forget tasks that an exception has ended. Call only while no backward runs on this thread."""
        with self._lock:
            self._running.clear()

    def _last_of(self, task: int) -> None:
        """Requeue the callback behind those queued in the meantime, such as FSDP2's, which completes the gradients."""
        _engine.queue_callback(partial(self._task_ended, task))

    @untraced
    def _task_ended(self, task: int) -> None:
        with self._lock:
            step_ends = self._running.pop(task, False)
        if not step_ends:
            return
        outer = _current_node()
        if outer is None:
            self._ended()
        else:
            self._follow(outer)

    def _follow(self, outer: Any) -> None:
        """Pass the end of the step from a nested task to the task that evaluates the node ``outer``, at its next node."""
        handles: list[Any] = []

        def next_node_begins(gradients: Any) -> None:
            del gradients
            for handle in handles:
                handle.remove()
            self.ends(self.enter())

        for node, _ in outer.next_functions:
            if node is not None:
                handles.append(node.register_prehook(next_node_begins))
