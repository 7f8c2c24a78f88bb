"""A rank that survives its group: it keeps its process, and reruns its program in the next incarnation.

With ``launch.restart = "rank"`` the launcher replaces only the rank that died (docs/restarts.md). The other ranks
break their connections as if they had died, unwind, and read the next incarnation's environment variables from
standard input. They keep what belongs to the process (imports, device context, compiled code) and a copy of their
shard (``state.joiner.kept``).

A retained tensor is reused only if its checksum matches what the donors serve. The launcher reports the old incarnation's
exit only when all its ranks have unwound or died.

The whole group restarts instead if these ranks do not unwind within ``stop_grace_s``, a second rank exits, the incarnation
has not contributed yet, the exit status is 2 or 75 to 80, or a budget requires a delay or another host.
"""

from __future__ import annotations

import contextlib
import gc
import json
import logging
import os
import re
import select
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable

import torch
import torch.distributed as dist

from lighthouse.common import exit_status
from lighthouse.common.messages import Head
from torchft_plus.core.communicators.gloo_sockets import break_connections, open_descriptors
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.process import exit_report, standby
from torchft_plus.core.state.joiner import kept
from torchft_plus.core.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)

RESTART_ORDER_S = 2.0
"""The wait for the order to restart a single rank, after an exception. Then the rank exits. The launcher detects a death
within milliseconds, so if no order arrives, the exception is this rank's own.
"""
_RESTART_ORDER_AFTER_A_DEATH_S = 30.0
"""The wait for the order to restart a single rank, after another rank has failed. Then the rank exits. A rank that raises
breaks its connections at once, but the order follows only its exit: after ``RESTART_ORDER_S``, its exit handlers, and the
release of its memory.
"""
_UNWIND_S = 60.0
"""The wait for a rank that has outlived its group to unwind. Then the rank exits. The launcher's own deadline expires first."""
RELEASE_MODEL_S = 5.0
"""The wait for the threads of a surviving rank to release its model."""


class _Incarnation:
    """One call of the program."""

    def __init__(self) -> None:
        self.spared = open_descriptors()
        """The descriptors that were open before the program began. ``_break_connections`` leaves them alone."""
        self.lost = ""
        """Why the group has ended; empty until the control thread detects it."""
        self.deadline = threading.Timer(
            _UNWIND_S,
            lambda: exit_status.end_now(f"{self.lost}, and this rank did not unwind in {_UNWIND_S:g} s"),
        )
        self.deadline.daemon = True


_present: list[_Incarnation] = []
"""The incarnation that ``run`` is calling, if any. It never has more than one element."""
_old_optimizers: weakref.WeakSet[torch.optim.Optimizer] = weakref.WeakSet()
"""The optimizers of the incarnation that has ended. While one is left, its parameters take up memory."""
_COLLECT_EVERY_S = 0.1


def run[T](program: Callable[[], T]) -> T:
    """Call ``program``, and call it again whenever another rank of the group has been replaced. Main thread only.

    Without ``launch.restart = "rank"`` it is called once.

    Args:
        program: Initialises ``torch.distributed`` from the environment, builds the model, creates a Manager and
            trains. It must leave no reference to its model behind, since the next call builds another.

    Returns:
        The return value of ``program``.

    Raises:
        Exception: Whatever ``program`` raises while all other ranks are alive.
    """
    if not os.environ.get(standby.SURVIVOR_VARIABLE):
        return program()
    clear_dtensor_caches = _find_cache_clearing()
    require(Feature.RANK_RESTART)
    while True:
        incarnation = _Incarnation()
        _present[:] = [incarnation]
        try:
            return program()
        except Exception as error:
            reason = incarnation.lost or f"{type(error).__name__}: {error}".splitlines()[0][:500]
            process_end.end_managers(reason)
            _break_connections(incarnation)
            peer_failed = bool(incarnation.lost) or _is_connection_error(error)
            limit_s = _RESTART_ORDER_AFTER_A_DEATH_S if peer_failed else RESTART_ORDER_S
            if not _wait_for_order(limit_s):
                if incarnation.lost:
                    exit_status.end_now(
                        f"{incarnation.lost}; exiting so that the launcher restarts the group"
                    )
                raise
            logger.warning(
                "another rank of this group died; this rank keeps its process and restarts the program (%s)",
                error,
            )
            traceback.clear_frames(error.__traceback__)
        finally:
            _present.clear()
            incarnation.deadline.cancel()
        _release(clear_dtensor_caches)
        _take_order()


def outlives_group(reason: str) -> bool:
    """Handle the loss of another rank (control thread).

    Return True if this process survives it. Its collectives then fail immediately.
    """
    for incarnation in _present:
        if not incarnation.lost:
            incarnation.lost = reason
            incarnation.deadline.start()
            _break_connections(incarnation)
        return True
    return False


def is_unwinding() -> bool:
    """Return True while an exception propagates out of a program that may be called again."""
    return bool(_present) and isinstance(sys.exception(), Exception)


def keep_shard(state: StateRegistry, head: Head) -> None:
    """Keep a copy of the state's bytes after the Manager has ended, and let the model be collected."""
    logger.info("keeping this rank's shard of step %d, so that only what changes is fetched", head.step)
    kept.keep(state)
    for optimizer in state.optimizers():
        _old_optimizers.add(optimizer)
        for parameter in (tensor for group in optimizer.param_groups for tensor in group["params"]):
            # The garbage collector cannot see a cycle through these hooks, and a reducer forms one.
            hooks = parameter._post_accumulate_grad_hooks
            if hooks:
                hooks.clear()


def _is_connection_error(error: BaseException) -> bool:
    """Return True if a collective failed for lack of a peer. That may happen before the control thread has noticed the loss."""
    text = "".join(traceback.format_exception(error))  # With its causes: a pipeline stage wraps the error.
    return re.search(r"gloo.*(by peer|Broken pipe)|ncclRemoteError", text) is not None


def _break_connections(incarnation: _Incarnation) -> None:
    """Fail pending collectives by breaking their sockets. gloo has no abort, and a rank may wait for a live peer."""
    break_connections(incarnation.spared)
    if dist.is_initialized() and "nccl" in dist.get_backend_config():
        with contextlib.suppress(RuntimeError, AssertionError):
            dist.distributed_c10d._abort_process_group()  # pyright: ignore[reportPrivateUsage]


def _find_cache_clearing() -> Callable[[], None]:
    """Return the function that clears DTensor's caches, which would leak an incarnation's meshes into the next."""
    try:
        from torch.distributed.tensor.debug import _clear_sharding_prop_cache  # pyright: ignore[reportPrivateUsage]
    except ImportError:
        refusal = (
            f'launch.restart = "rank" must clear DTensor\'s caches, which torch {torch.__version__} cannot do:'
            " remove the key, or see docs/limits.md"
        )
        exit_report.report(exit_status.REFUSED, refusal)
        exit_status.end_now(refusal, exit_status.REFUSED)
    return _clear_sharding_prop_cache


def _release(clear_dtensor_caches: Callable[[], None]) -> None:
    """Free the last incarnation's memory."""
    process_end.release_sigterm()
    if dist.is_initialized():
        dist.destroy_process_group()
    clear_dtensor_caches()
    _collect_old_model()
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()  # This raises any sticky device error, which terminates the process.
        torch.cuda.empty_cache()


def _collect_old_model() -> None:
    """Collect until the model is gone. A helper thread may hold it a little longer, and TorchTitan disables the collector."""
    end_s = time.monotonic() + RELEASE_MODEL_S
    gc.collect()
    while _old_optimizers and time.monotonic() < end_s:
        time.sleep(_COLLECT_EVERY_S)
        gc.collect()
    if _old_optimizers:
        logger.warning(
            "something still refers to the last incarnation's optimizer, so its memory is not free"
        )
    _old_optimizers.clear()


def _wait_for_order(timeout_s: float) -> bool:
    """Return whether standard input, which carries the launcher's order to restart, becomes readable in time."""
    readable, _, _ = select.select([0], [], [], timeout_s)
    return bool(readable)


def _take_order() -> None:
    """Set the next incarnation's environment variables, and tell the launcher that this rank is ready."""
    try:
        os.environ.update(json.loads(os.read(0, standby.ORDER_BYTES)))
        os.write(0, standby.READY)
    except (OSError, ValueError):
        exit_status.end_now(
            "this rank has lost its launcher: a wrapper script must forward standard input to the rank"
        )
