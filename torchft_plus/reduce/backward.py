"""Where a backward ends: told by the autograd engine, whatever the forward returned.

The engine runs the callbacks of a *graph task* (one call of ``backward``) when the task is complete. A callback queued
from a hook belongs to the innermost running task: under reentrant checkpointing, or in a custom function that calls
``backward``, that is one inside the script's own backward, and its end is not the step's. While the callbacks of such a
nested task run, the node that started it is still being evaluated on this thread; so a task without such a node is the
outermost, and for a nested one the question moves on to whatever the outer task evaluates next.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

_engine: Any = torch.autograd.Variable._execution_engine  # pyright: ignore
current_task: Callable[[], int] = torch._C._current_graph_task_id  # pyright: ignore
"""Id of the innermost graph task that runs on this thread, -1 outside of every backward."""
_current_node: Callable[[], Any] = torch._C._current_autograd_node  # pyright: ignore
untraced: Any = torch.compiler.disable  # pyright: ignore[reportUnknownMemberType]
"""Runs a function, and what it calls, as it is, also where a script compiles its whole step."""


def at_end_of_task(callback: Callable[[], None]) -> None:
    """Call ``callback`` when the graph task that runs on this thread is complete, and before the step ends with it."""
    _engine.queue_callback(callback)


class BackwardWatch:
    """Calls ``ended`` once at the end of a backward that ends the step, for all wrapped models of one Manager.

    Which backward that is, is said by ``ends``, from hooks that run in it or in a task nested in it. All methods may
    be called on any thread of the engine.

    Args:
        ended: called when the engine has done all else in that backward; what it raises comes out of ``backward()``.
        began: called in a task that becomes known while no other one is.
    """

    def __init__(self, ended: Callable[[], None], began: Callable[[], None] = lambda: None) -> None:
        self._ended = ended
        self._began = began
        self._lock = threading.Lock()
        self._running: dict[int, bool] = {}
        """Tasks of which is known that they run, and whether their end is the step's."""

    def enter(self) -> int:
        """The task that runs here is known from now on until it ends; returns its id."""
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
        """The end of ``task``, or of the outermost one that it is nested in, is the end of the step."""
        with self._lock:
            if task in self._running:
                self._running[task] = True

    def is_running(self, task: int) -> bool:
        """True from ``enter`` to the end of the task."""
        return task in self._running

    def forget_failed(self) -> None:
        """No backward runs on this thread: tasks that are still known were ended by an exception."""
        with self._lock:
            self._running.clear()

    def _last_of(self, task: int) -> None:
        """Callbacks that others have queued meanwhile (FSDP2's, which completes gradients) come first."""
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
        """The task was nested in ``outer``: note it for the task that evaluates ``outer``, at the node after that."""
        handles: list[Any] = []

        def next_node_begins(gradients: Any) -> None:
            del gradients
            for handle in handles:
                handle.remove()
            self.ends(self.enter())

        for node, _ in outer.next_functions:
            if node is not None:
                handles.append(node.register_prehook(next_node_begins))
