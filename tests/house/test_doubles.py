"""Every double of a foreign interface, against the real class: a double may lack things, but may invent none.

A double of ``Work.is_success`` once hid that the NCCL backend could not work at all. A new double gets a row here. The fake
CUDA and NCCL are checked in fake_cuda/test_real_libraries.py.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import re
import socket
import threading
from pathlib import Path
from typing import Any

import grpc
import pytest
import torch
import torch.distributed as dist

from lighthouse.client import _Stream
from torchft_plus import Manager
from torchft_plus.core.communicators.base import Backend, Communicator
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.sentinel.sentinel import Sentinel
from torchft_plus.core.state.donor.server import StateServer
from torchft_plus.core.state.joiner.catch_up import CatchUp
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.staging import CopyStream

DOUBLES = [
    ("torchft_plus/scripting/torchft_api/test_managed", "LateWork", dist.Work),
    ("torchft_plus/scripting/torchft_api/test_managed", "FakeManager", Manager),
    ("torchft_plus/core/communicators/test_gloo", "_SilentStore", dist.TCPStore),
    ("torchft_plus/core/state/test_state_stream", "_Elsewhere", socket.socket),
    ("torchft_plus/core/state/test_state_staging", "_Event", torch.Event),
    ("torchft_plus/core/state/accelerator_double", "_LateStream", CopyStream),
    ("lighthouse/test_server_client", "_BrokenStream", grpc.aio.ServicerContext),
    ("torchft_plus.titan.cpu", "_CpuDevice", torch.cuda),
    ("torchft_plus.core.communicators.nccl.group", "NcclGroup", dist.ProcessGroup),
    ("simulator.event_loop", "EventLoop", asyncio.BaseEventLoop),
    ("simulator.threads", "Condition", threading.Condition),
    ("simulator.threads", "Event", threading.Event),
    ("simulator.threads", "Thread", threading.Thread),
    ("simulator.system", "System", System),
    ("simulator.system", "Stream", _Stream),
    ("simulator.system", "Transport", asyncio.Transport),
    ("simulator.runtime", "GroupStore", dist.TCPStore),
    ("simulator.lighthouse_host", "Call", grpc.aio.ServicerContext),
    ("simulator.doubles.collective", "Seat", Communicator),
    ("simulator.doubles.collective", "Backend", Backend),
    ("simulator.doubles.donors", "Server", StateServer),
    ("simulator.doubles.gradients", "Gradients", GradientReducer),
    ("simulator.doubles.replica", "Replica", StateRegistry),
    ("simulator.doubles.replica", "CatchUp", CatchUp),
    ("simulator.doubles.sentinel", "Sentinel", Sentinel),
]
FOR_THE_TEST = {
    "EventLoop.enter",
    "Backend.carries_state",  # It is optional, so the protocol lacks it.
    "Seat.post",
    "Seat.carrying",
    "Seat.wait_until",
    "Seat.move_data",
    "Gradients.reset",
    "Gradients.spoil",
    "Server.acquire",
    "Replica.snapshot",
    "Replica.first_byte",
    "Replica.load_positions",
    "_LateStream.close",
}


def _double(module: str, name: str, patch: pytest.MonkeyPatch) -> Any:
    path = Path(__file__).parents[1] / module
    if "/" in module:
        patch.syspath_prepend(path.parent)
    return getattr(importlib.import_module(path.name), name)


def _takes(real: Any, count: int) -> bool:
    """Return whether it accepts ``count`` arguments. pybind11 exposes signatures only in docstrings."""
    try:
        return len(inspect.signature(real).parameters.keys() - {"self"}) >= count
    except ValueError:
        return not count or any(line.count(": ") > count for line in re.findall(r"\(self: .*", real.__doc__))


@pytest.mark.parametrize(("module", "name", "real"), DOUBLES, ids=[row[1] for row in DOUBLES])
def test_a_doubles_methods_and_signatures_exist_on_the_real_class(
    module: str, name: str, real: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for method, function in vars(_double(module, name, monkeypatch)).items():
        if not method.startswith("_") and f"{name}.{method}" not in FOR_THE_TEST:
            theirs = getattr(real, method)
            if inspect.isfunction(function):
                assert _takes(theirs, len(inspect.signature(function).parameters) - 1), method
                assert inspect.iscoroutinefunction(function) == inspect.iscoroutinefunction(theirs), method


def test_a_failed_work_raises_where_torchs_does(monkeypatch: pytest.MonkeyPatch) -> None:
    real = dist.ProcessGroupGloo(dist.HashStore(), 0, 1).allreduce(torch.ones(1), dist.ReduceOp.BAND)
    for work in (real, _double(*DOUBLES[0][:2], monkeypatch)(torch.ones(1), RuntimeError())):
        for wait in (work.wait, work.get_future().wait):
            with pytest.raises(RuntimeError):
                wait()


@pytest.mark.slow
@pytest.mark.titan
def test_the_real_checkpointer_has_every_member_of_its_stand_ins() -> None:
    """Some of these are read with a default, since they are optional: a new name would go unnoticed."""
    from torchft_plus.titan import adapters, versions

    adapters.load_adapter(version := versions.check_installed())
    module = "checkpointer" if version >= (0, 4) else "checkpoint"
    real = importlib.import_module(f"torchtitan.components.{module}").CheckpointManager
    source = "".join(
        inspect.getsource(one) for one in real.__mro__ if one.__module__.startswith("torchtitan")
    )
    assert all(
        re.search(rf"self\.{name}\b[^=\n]* = ", source)
        for name in ("states", "exclude_from_loading", "save_future", "purge_queue")
    )
