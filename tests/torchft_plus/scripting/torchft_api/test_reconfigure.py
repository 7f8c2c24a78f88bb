"""The ``reconfigure`` API of torchft's nightly builds, and the backends on torch's reconfigurable process groups."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
import torch.distributed as dist

from torchft_plus import CommunicatorError, Manager, SettingsError
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.dispatch import as_process_group
from torchft_plus.process_group import (
    ErrorSwallowingProcessGroupWrapper,
    ProcessGroup,
    ProcessGroupGloo,
    ReconfigureOptions,
    reconfigure_with_store,
)
from torchft_plus.scripting.torchft_api.process_group.choice import ChosenGroup


@pytest.fixture
def address() -> Iterator[str]:
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield f"127.0.0.1:{store.port}"


def _sums(groups: list[Any], address: str) -> list[tuple[int, float]]:
    """Connect the groups in this order. Return each one's rank, and the sum of 2 to the power of all ranks."""

    def run(rank: int) -> tuple[int, float]:
        reconfigure_with_store(groups[rank], address, rank, len(groups))
        groups[rank].allreduce([tensor := torch.tensor([2.0**rank])], dist.ReduceOp.SUM).wait()
        return groups[rank].rank(), tensor.item()

    with ThreadPoolExecutor(len(groups)) as pool:
        return list(pool.map(run, range(len(groups))))


@pytest.mark.parametrize("name", ["gloo", "torch_gloo"])
def test_handles_assign_ranks_by_position_and_an_abort_reaches_the_peers(name: str, address: str) -> None:
    a, b, c = (ProcessGroup(backend_name=name) for _ in range(3))
    assert _sums([a, b, c], f"{address}/1") == [(0, 7), (1, 7), (2, 7)]
    work = a.allreduce([torch.ones(1)], dist.ReduceOp.SUM)
    b.abort()
    with pytest.raises(CommunicatorError, match=r"closed|reset|Broken pipe|Read error"):
        work.wait()
    assert _sums([c, a], f"{address}/2") == [(0, 3), (1, 3)]
    for group in (a, b, c):
        group.shutdown()


def test_reconfiguring_a_wrapper_clears_its_error(address: str) -> None:
    wrapper = ErrorSwallowingProcessGroupWrapper(ProcessGroupGloo())
    wrapper.report_error(RuntimeError("a peer died"))
    assert _sums([wrapper], f"{address}/1") == [(0, 1)] and wrapper.error() is None
    wrapper.shutdown()


@pytest.mark.parametrize(
    ("handles", "message"),
    [
        ({"a"}, "is a set"),
        (["gloo:0:-1:0:"], "malformed"),
        (['{"id": "other", "store": "127.0.0.1:1"}'], "must include this group's"),
    ],
)
def test_invalid_handles_are_refused(handles: object, message: str) -> None:
    options = ReconfigureOptions()
    options.handles = handles
    with pytest.raises(ValueError, match=message):
        ProcessGroupGloo().reconfigure(options)


def test_a_group_of_torch_selects_the_backend_on_its_library() -> None:
    gloo = dist.ProcessGroupGloo(dist.HashStore(), 0, 2, enable_reconfigure=True)
    chosen = ChosenGroup(as_process_group(gloo, "GLOO", "cpu"), list, lambda: None)
    assert type(chosen._backend) is type(backend("torch_gloo"))


def test_a_manager_refuses_a_group_that_cannot_be_reconfigured() -> None:
    with pytest.raises(SettingsError, match="pg is a str that cannot be reconfigured"):
        Manager("gloo", lighthouse_addr="127.0.0.1:1", replica_id="a")


@pytest.mark.parametrize("library", ["gloo", "nccl", "rccl"])
def test_an_older_torch_is_refused(library: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(dist.ProcessGroup, "reconfigure")
    with pytest.raises(RuntimeError, match=rf"lacks: install torch 2\.16, or use {library}$"):
        backend(f"torch_{library}")
