"""Measures the rates of one GPU that determine how long a recovery takes."""

from __future__ import annotations

import time

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.device.interfaces import (
    address_of_interface,
    describe_network,
    nearest_interface,
    pci_address,
)
from torchft_plus.core.device.runtime import runtime
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.state import StateRegistry, StateServer, fetch_state
from torchft_plus.core.state.model.copies import copy_on_device, written
from torchft_plus.core.state.model.staging import copy_to_pinned
from torchft_plus.gpu_check.processes import Rank, Rows, seconds


def waits(memory: torch.Tensor) -> Rows:
    calls, event = runtime(), runtime().create_event()

    def poll(event: int) -> None:
        while not calls.has_passed(event):
            time.sleep(0.0002)

    for what, method in (
        ("blocking wait for an event", calls.synchronize),
        ("polling it every 0.2 ms", poll),
    ):
        for _ in range(200):
            memory.add_(1)
        calls.record(event, torch.cuda.current_stream().cuda_stream)
        started = time.perf_counter()
        cpu = time.thread_time()
        method(event)
        yield (
            what,
            f"{1e3 * (time.thread_time() - cpu):.2f} ms of CPU in {1e3 * (time.perf_counter() - started):.1f} ms",
        )


def copies(memory: torch.Tensor) -> Rows:
    pageable = torch.ones_like(memory, device="cpu")
    pinned = []
    for what, copy in (
        ("pinning new host memory", lambda: pinned.append(torch.empty_like(pageable, pin_memory=True))),
        ("copy to pinned memory", lambda: pinned[0].copy_(memory, non_blocking=True)),
        ("copy from pinned memory", lambda: memory.copy_(pinned[0], non_blocking=True)),
        ("copy to pageable memory", lambda: pageable.copy_(memory)),
        ("copy from pageable memory", lambda: memory.copy_(pageable)),
    ):
        yield what, f"{memory.nbytes / seconds(copy) / 1e9:.2f} GB/s"
    yield "host synchronization", f"{1e6 * seconds(memory[0].item, 200):.0f} us"
    yield from state(memory)  # torch would reuse the pinned memory above once it is freed.


def state(memory: torch.Tensor) -> Rows:
    received, donor, joiner, head = torch.zeros_like(memory), StateRegistry(), StateRegistry(), Head(1, 1)
    donor.register_tensors("state", lambda: {"bytes": memory})
    joiner.register_tensors("state", lambda: {"bytes": received})
    server = StateServer(donor)
    server.pin(head)
    server.publish(head)
    for what, copy in (
        ("state copy on the device", lambda: copy_on_device(memory)),
        ("state copy into new pinned memory", lambda: copy_to_pinned([memory], written([memory]))),
        ("state copy into cached pinned memory", lambda: copy_to_pinned([memory], written([memory]))),
        (
            "download from GPU to GPU over loopback",
            lambda: fetch_state(joiner, head, [server.address], only_differing=False),
        ),
    ):
        yield what, f"{memory.nbytes / seconds(copy) / 1e9:.2f} GB/s"
    server.close()
    assert received.equal(memory), "the transferred state is corrupted"


def networks() -> Rows:
    """Yield each GPU's interface. Traffic within one machine never reaches it, so only a rehearsal can measure it."""
    for index in range(torch.cuda.device_count()):
        choice = "the one that routes to the Lighthouse"
        if name := nearest_interface(pci_address(torch.device("cuda", index)), index):
            choice = describe_network(address_of_interface(name))
        yield f"interface for the state of GPU {index}", choice


def contexts() -> Rows:
    has_context = torch._C._cuda_hasPrimaryContext  # pyright: ignore[reportPrivateUsage]
    found = list(filter(has_context, range(torch.cuda.device_count())))
    assert found == [torch.cuda.current_device()], f"there are contexts on the devices {found}"
    yield "devices with a context", f"{found} of {torch.cuda.device_count()}"


def single_gpu(rank: Rank) -> Rows:
    torch.cuda.set_device(
        torch.cuda.device_count() - 1
    )  # A thread that forgets its device lands on device 0.
    memory = torch.randint(256, (rank.size_mb << 20,), dtype=torch.uint8, device="cuda")
    note_training_thread()
    for rows in (waits(memory), copies(memory), networks(), contexts()):
        yield from rows
