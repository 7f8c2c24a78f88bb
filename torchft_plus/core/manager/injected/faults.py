"""Faults that a rank injects into itself for ``[[chaos]]`` (docs/fault-injection.md). None of them needs root.

Where possible the kernel produces the fault: it drops and paces packets, and denies memory and writes.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import math
import os
import resource
import socket
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from lighthouse.common.events import ENVIRONMENT_VARIABLE
from lighthouse.common.messages import INJECTED_FAILURE
from torchft_plus.core.communicators.base import Backend, Communicator
from torchft_plus.core.communicators.gloo_sockets import break_connections, connections
from torchft_plus.core.manager.injected.dead_link import BackendOverLink, Link
from torchft_plus.core.manager.injected.hangs import Hang
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.process import fault_orders
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE
from torchft_plus.core.state.donor import session
from torchft_plus.core.state.model.memory import bytes_of, local_tensor
from torchft_plus.core.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)

LOSS = 0.1
SLOW_BYTES_PER_S = 250_000
CLOCK_JUMP_S = 3_600.0
SPIKE = 10_000.0
_SWEEP_EVERY_S = 0.01
# socket(7)
_ATTACH_FILTER = 26
_DETACH_FILTER = 27
_MAX_PACING_RATE = 47
# linux/filter.h
_LOAD_WORD = 0x20
_JUMP_IF_ABOVE = 0x25
_RETURN = 0x06
_RANDOM = 0xFFFFF000 + 56
_ALL = 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class _Target:
    """The parts of the current Manager that faults act on."""

    state: StateRegistry = field(default_factory=StateRegistry)
    communicator: Callable[[], Communicator | None] = lambda: None


_target: list[_Target] = []
"""One element if this process listens for faults, and otherwise none."""
_link = Link()
"""It belongs to the process, so a dead link outlasts a Manager."""


class Slowdown:
    """Stretches each computation of the training thread by ``factor``, for ``for_s`` seconds."""

    def __init__(self, for_s: float, factor: float) -> None:
        self._until_s = time.monotonic() + for_s
        self._factor = factor
        self._began_s: float | None = None

    def next_phase(self, phase: str | None) -> None:
        """End the running computation, if there is one, and begin another if ``phase`` is "compute"."""
        now_s = time.monotonic()
        if self._began_s is not None:
            delay_s = (self._factor - 1) * (now_s - self._began_s)
            remaining_s = self._until_s - now_s
            time.sleep(max(0.0, min(delay_s, remaining_s)))
        self._began_s = time.monotonic() if phase == "compute" else None


slowdown: Slowdown | Hang | None = None
"""The last ``slow_compute``, ``hang`` or ``hang_gil`` fault."""


def listen() -> None:
    """If the launcher has enabled fault injection, serve its orders on a thread that lasts as long as the process.

    Call before the ``start`` event, after which the launcher may send one.
    """
    is_enabled = os.environ.get(fault_orders.VARIABLE) and os.environ.get(ENVIRONMENT_VARIABLE)
    if _target or not is_enabled:
        return
    _target.append(_Target())
    pipe = fault_orders.pipe_of(Path(os.environ[ENVIRONMENT_VARIABLE]), fault_orders.rank_pid())
    try:
        with contextlib.suppress(FileExistsError):
            os.mkfifo(pipe, 0o600)
        descriptor = os.open(pipe, os.O_RDWR)
    except OSError as error:
        # Some mounts have no named pipes. A rehearsal notices that, and its other stages need only signals.
        if not os.environ.get(REHEARSAL_VARIABLE):
            raise
        logger.warning(
            "no fault can be injected into this rank, because it has no pipe for orders: %s", error
        )
        return
    threading.Thread(target=_serve, args=(descriptor,), name="chaos", daemon=True).start()


def exposed(backend: Backend) -> Backend:
    """Return ``backend``, subject to ``dead_link`` if this process listens for faults."""
    return BackendOverLink(backend, _link) if _target else backend


def attach(job: JobServices, phase_listeners: list[Callable[[str | None], None]]) -> None:
    """Let the faults act on ``job``, if this process listens for them."""
    if _target:
        _target[:] = [_Target(job.state, job.step.current_communicator)]
        phase_listeners.append(_next_phase)
        job.parts.add(_Release())


def _next_phase(phase: str | None) -> None:
    if slowdown is not None:
        slowdown.next_phase(phase)


class _Release(StepObserver):
    def close(self, wait: bool) -> None:
        # A rank that restarts within its process needs the old model to be collected.
        _target[:] = [_Target()]


def _serve(pipe: int) -> None:
    global slowdown
    with os.fdopen(pipe) as orders:
        for order in orders:
            action, for_s, *factor = order.split()
            logger.warning("injected: %s", action)
            if action == "slow_compute":
                slowdown = Slowdown(float(for_s), float(factor[0]))
            elif action in ("hang", "hang_gil"):
                slowdown = Hang(holds_gil=action == "hang_gil")
            elif action == "dead_link":  # On this thread, so that the next order cannot overtake it.
                _link.fail(float(for_s))
            elif action == "restore_link":
                _link.restore()
            else:
                threading.Thread(
                    target=_FAULTS[action], args=(float(for_s),), name=action, daemon=True
                ).start()


def _hold_gil(for_s: float) -> None:
    # Unlike CDLL, PyDLL keeps the GIL during a call.
    ctypes.PyDLL(None).poll(None, 0, round(1000 * for_s))


def _run_out_of_memory(for_s: float) -> None:
    """Deny all further memory. A process that survives that for a second is killed, as by the kernel's OOM killer."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (0, hard_limit))
    time.sleep(1.0)
    os.kill(os.getpid(), 9)


def _fill_disk(for_s: float) -> None:
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, hard_limit))
    time.sleep(for_s)
    resource.setrlimit(resource.RLIMIT_FSIZE, (soft_limit, hard_limit))


def _on_connections(for_s: float, option: int, value: bytes, undo: tuple[int, bytes]) -> None:
    """Set an option on all TCP sockets for ``for_s`` seconds, including sockets opened during that time."""

    def set_all(option: int, value: bytes) -> None:
        for connection in connections():
            with contextlib.suppress(OSError):
                connection.setsockopt(socket.SOL_SOCKET, option, value)

    end_s = time.monotonic() + for_s
    while time.monotonic() < end_s:
        set_all(option, value)
        time.sleep(_SWEEP_EVERY_S)
    for _ in range(2):  # A connection may inherit it from its listener during the first pass.
        set_all(*undo)
        time.sleep(_SWEEP_EVERY_S)


def _drop_packets(for_s: float, share: float) -> None:
    """Drop ``share`` of the incoming packets. Without acknowledgements, outgoing traffic stalls too."""
    # A socket filter in classic BPF: keep a packet only if a random number is above the threshold.
    steps = [
        (_LOAD_WORD, 0, 0, _RANDOM),
        (_JUMP_IF_ABOVE, 1, 0, int(share * _ALL)),
        (_RETURN, 0, 0, 0),
        (_RETURN, 0, 0, _ALL),
    ]
    program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    value = struct.pack("HP", len(steps), ctypes.addressof(program))
    _on_connections(for_s, _ATTACH_FILTER, value, (_DETACH_FILTER, bytes(4)))


def _slow_down(for_s: float) -> None:
    _on_connections(
        for_s,
        _MAX_PACING_RATE,
        struct.pack("I", SLOW_BYTES_PER_S),
        (_MAX_PACING_RATE, struct.pack("I", _ALL)),
    )


def _fail_communicator(for_s: float) -> None:
    """Fail this rank's communicator, as an error from gloo, NCCL or RCCL would. Wait up to ``for_s`` for one to be built."""
    end_s = time.monotonic() + for_s
    while (communicator := _target[0].communicator()) is None:
        if time.monotonic() >= end_s:
            logger.warning("fail_communicator had no effect: this rank had no communicator for %g s", for_s)
            return
        time.sleep(_SWEEP_EVERY_S)
    communicator.abort(INJECTED_FAILURE)


def _corrupt(for_s: float) -> None:
    """Corrupt the checksum of the next piece of state that this rank sends within ``for_s`` seconds."""
    real_trailer = session.trailer
    spent = threading.Event()

    def trailer(checksum: bytes) -> bytes:
        damaged = checksum if spent.is_set() else bytes(255 - byte for byte in checksum)
        spent.set()
        return real_trailer(damaged)

    with replaced(session, trailer=trailer):
        spent.wait(for_s)


def _jump_clock(for_s: float) -> None:
    real_time = time.time
    with replaced(time, time=lambda: real_time() + CLOCK_JUMP_S):
        time.sleep(for_s)


def _parameters() -> list[torch.Tensor]:
    groups = (group for optimizer in _target[0].state.optimizers() for group in optimizer.param_groups)
    return [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]


def scale_next_backward(factor: float) -> None:
    """Multiply the gradients of the next backward by ``factor``. Hooks on the parameters would not fire under FSDP2."""
    backward = torch.autograd.backward

    def scaled(tensors: Any, *arguments: Any, **named: Any) -> None:
        torch.autograd.backward = backward
        roots: Any = [tensors] if isinstance(tensors, torch.Tensor) else tensors
        with contextlib.ExitStack() as hooks:
            for root in roots:
                if isinstance(root, torch.Tensor):
                    hooks.enter_context(root.register_hook(lambda gradient: gradient * factor))
            backward(tensors, *arguments, **named)

    torch.autograd.backward = scaled


def _flip_bit(for_s: float) -> None:
    for parameter in _parameters()[:1]:
        bytes_of(local_tensor(parameter.detach(), "a parameter")).data[1] ^= 0x10


_FAULTS: dict[str, Callable[[float], None]] = {
    "hold_gil": _hold_gil,
    "out_of_memory": _run_out_of_memory,
    "cut": lambda for_s: _drop_packets(for_s, 1.0),
    "lossy": lambda for_s: _drop_packets(for_s, LOSS),
    "slow": _slow_down,
    "reset": lambda for_s: break_connections(),
    "fail_communicator": _fail_communicator,
    "full_disk": _fill_disk,
    "corrupt": _corrupt,
    "clock": _jump_clock,
    "nan": lambda for_s: scale_next_backward(math.nan),
    "spike": lambda for_s: scale_next_backward(SPIKE),
    "flip": _flip_bit,
}
