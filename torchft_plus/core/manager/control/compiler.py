"""Reads from any thread what ``torch.compile`` is doing, without importing it or taking its locks.

Its public callbacks would miss a compilation that has begun before they are registered, and ``torch.compiler.reset``
removes them.
"""

from __future__ import annotations

import sys


class Compiler:
    """The compiler of this process. It is idle as long as the program has not imported it."""

    def is_running(self) -> bool:
        """Return whether a forward or a backward is being compiled, or a CUDA graph recorded."""
        handler = getattr(sys.modules.get("torch._dynamo.callback"), "callback_handler", None)
        return getattr(handler, "_CompilationCallbackHandler__pending_callbacks_counter", 0) > 0

    def finished_tasks(self) -> int:
        """Return how many timed tasks have ended. Only this shows kernels that are tuned at their first call."""
        utils = sys.modules.get("torch._dynamo.utils")
        times: dict[str, list[float]] = getattr(utils, "compilation_time_metrics", {})
        return sum(map(len, times.copy().values()))
