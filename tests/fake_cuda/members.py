"""Members of NCCL communicators in this process, on any build of torch: each has a copy of the fake library, and host tensors."""

from __future__ import annotations

import itertools
import shutil
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import HashStore

from fake_cuda.build import RCCL_VERSIONS, Unavailable, fake_libraries
from fake_cuda.control import Fake, eventually
from torchft_plus.core.communicators.base import CommunicatorSpec, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.nccl.api import Nccl
from torchft_plus.core.communicators.nccl.backend import NcclBackend
from torchft_plus.core.communicators.nccl.settings import NcclSettings
from torchft_plus.core.device.environment import WITHOUT_REVOKE
from torchft_plus.core.device.runtime import Runtime

_numbers = itertools.count(1)


class Member:
    def __init__(self, folder: Path, device: int, nccl: str, **patience: int) -> None:
        self.fake = Fake(
            shutil.copy(fake_libraries() / nccl / "both.so", str(folder / f"{next(_numbers)}.so"))
        )
        self.device = device
        self.fake["rocm"] = rocm = nccl in RCCL_VERSIONS
        self.fake["rccl_version"] = RCCL_VERSIONS.get(nccl, 0)
        library, runtime = (
            Nccl(self.fake.library),
            Runtime(self.fake.library, "hip" if rocm else "cuda"),
        )
        runtime.enter_thread(device)
        self.settings = NcclSettings(
            library, runtime, torch.device("cpu", device), library.features, **patience
        )
        self.backend = NcclBackend(self.settings)
        self.communicator: Any = None
        self.fatal_messages: list[str] = []
        """Why its process would have ended."""

    def build(self, store: HashStore, rank: int, size: int, timeout_ms: int = 30_000, **more: Any) -> None:
        if self.communicator is not None:
            self.communicator.retire()
        spec = CommunicatorSpec(
            store, rank, size, next(_numbers), timeout_ms, end_process=self.fatal_messages.append, **more
        )
        self.communicator = self.backend.create(spec)

    def spin(self) -> Operation:
        """Start an operation, and return when its kernel waits for the others."""
        operation = self.communicator.allreduce(torch.ones(4))
        eventually(lambda: self.fake["kernels_running"])
        return operation


Make = Callable[..., list[Member]]


def checked_members(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    """The body of a fixture that makes members. None of them may break a library rule or leak."""
    monkeypatch.setenv("FAKE_NCCL_FOLDER", str(tmp_path))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    made: list[Member] = []
    before = set(threading.enumerate())

    def make(count: int, nccl: str = "new", **patience: int) -> list[Member]:
        for name, value in WITHOUT_REVOKE.items() if nccl == "old" else ():
            monkeypatch.setenv(name, value)
        try:
            for _ in range(count):
                made.append(Member(tmp_path, len(made) + 1, nccl, **{"grace_ms": 700} | patience))
        except Unavailable as error:
            pytest.skip(str(error))
        return made[-count:]

    yield make
    for member in made:
        member.fake["end_hangs"] = member.fake["fail_builds"] = 1
        if member.communicator is not None:
            member.communicator.retire()
        member.backend.release()
    eventually(
        lambda: not [one for one in set(threading.enumerate()) - before if one.name.startswith("nccl")]
    )
    for member in made:
        assert (member.fatal_messages, member.fake["violations"], member.fake["communicators"]) == ([], 0, 0)
        assert member.fake["contexts"] == 1 << member.device, "stray context"
        assert member.fake["event_queries"] == member.fake["spinning_waits"] == 0, "events were polled"


def begin_build(members: Sequence[Member | None], **options: Any) -> list[Future[None]]:
    """Start building a communicator. None stands for a member that never arrives."""
    store, pool = HashStore(), ThreadPoolExecutor(len(members))
    builds = [
        pool.submit(one.build, store, rank, len(members), **options)
        for rank, one in enumerate(members)
        if one
    ]
    pool.shutdown(wait=False)
    return builds


def build(members: Sequence[Member], **options: Any) -> str:
    """Build their next communicator, check it with a sum, and return how it was built."""
    for future in begin_build(members, **options):
        future.result(60)
    check_sum(members)
    return members[0].communicator.plan.way


def check_sum(members: Sequence[Member]) -> None:
    """Assert that their communicator works."""
    tensors = [torch.full((4,), 2.0**rank) for rank in range(len(members))]
    operations = [one.communicator.allreduce(tensor) for one, tensor in zip(members, tensors, strict=True)]
    assert not any(map(outcome, operations))
    assert all(tensor.eq(2 ** len(members) - 1).all() for tensor in tensors)


def outcome(operation: Operation, timeout_s: float = 20) -> CommunicatorError | None:
    eventually(operation.poll, timeout_s)
    return operation.error
