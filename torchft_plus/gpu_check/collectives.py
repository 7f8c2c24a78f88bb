"""Tries the collectives between GPUs, also with peers that die."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from lighthouse.common.messages import Head
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.communicators.base import StateLink
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.nccl.api import Nccl
from torchft_plus.core.communicators.works import OperationWork
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.reduce.reducer import GradientReducer, sharding_of
from torchft_plus.core.reduce.sharded import GroupShards
from torchft_plus.core.reduce.within_group import WithinGroup
from torchft_plus.core.state import StateRegistry, StateServer
from torchft_plus.core.state.donor.send import send_state
from torchft_plus.core.state.joiner.receive import receive_state
from torchft_plus.gpu_check.group import Group
from torchft_plus.gpu_check.processes import FAILED, NOT_TRIED, Rank, Rows, seconds
from torchft_plus.gpu_check.rates import contexts


def _communicator_of(group: Group) -> Any:
    """Return the communicator without its type, because the checks also read members that only NCCL's has."""
    return group.communicator


def availability(rank: Rank) -> Rows:
    try:
        rank.group()
    except RuntimeError as error:
        yield "all checks", f"{NOT_TRIED}: {error}"


def communicator(rank: Rank) -> Rows:
    torch.cuda.set_device(torch.cuda.device_count() - 1)
    group = rank.group()
    group.build("alone", 0, 1)
    given, gathered = torch.arange(8.0, device="cuda"), torch.zeros(8, device="cuda")
    for what, repeats in (("communicator of one rank, first operation", 1), ("each further operation", 200)):
        each_s = seconds(lambda: group.all_gather(gathered, given).wait(), repeats)
        yield what, f"{1e3 * each_s:.3f} ms"
    assert gathered.equal(given), "the communicator gave a wrong result"
    group.shutdown()
    yield from contexts()


def init_time(rank: Rank) -> Rows:
    torch.cuda.set_device(rank.device)
    group = rank.group(120)
    times = []
    for number in range(3):
        rank.barrier(f"ready {number}", rank.size)
        times.append(rank.connect(group, str(number), rank.size))
    limit_s = Timeouts().configure_ms / 1000
    advice = (
        f"; the default limit is {limit_s:g} s, so raise build_timeout_ms" if max(times) > limit_s / 2 else ""
    )
    yield (
        f"init of {rank.size} ranks",
        f"first {times[0]:.2f} s, then {times[1]:.2f} s and {times[2]:.2f} s{advice}",
    )
    bucket = torch.zeros(min(rank.size_mb, 25) << 18, device="cuda")

    def reduce(count: int) -> None:
        for work in [group.allreduce(bucket) for _ in range(count)]:
            work.wait()

    yield "first allreduce of a bucket", f"{1e3 * seconds(lambda: reduce(1)):.1f} ms"
    count = rank.size_mb // (bucket.nbytes >> 20)
    yield (
        "allreduce in buckets",
        f"{count * bucket.nbytes / seconds(lambda: reduce(count), 3) / 1e9:.2f} GB/s",
    )
    yield from init_beside_allreduce(rank, group)
    rank.barrier("done", rank.size)


def carried_state(rank: Rank) -> Rows:
    """Rank 0 receives a state from all other ranks over the communicator, twice, since the first time also connects."""
    torch.cuda.set_device(rank.device)
    rank.connect(group := rank.group(120), "state", rank.size)
    link, store = StateLink(_communicator_of(group)), rank.store("donors")
    torch.manual_seed(0)
    expected = torch.randint(256, (rank.size_mb << 20,), dtype=torch.uint8, device="cuda")
    memory, registry, head = expected.clone(), StateRegistry(), Head(1, 1)
    registry.register_tensors("state", lambda: {"bytes": memory})
    note_training_thread()
    server = StateServer(registry)
    server.pin(head, readers=0)
    server.publish(head)
    store.set(str(rank.number), server.address)
    for what in ("first transfer of the state over the communicator", "a further transfer"):
        if rank.number:
            send_state(server, head, link, [0])
            continue
        donors = {store.get(str(donor)).decode(): donor for donor in range(1, rank.size)}
        memory.zero_()
        receive = partial(receive_state, registry, head, donors, lambda: link)
        elapsed_s = seconds(partial(receive, transfer_stall_ms=60_000, cancel=threading.Event()))
        assert memory.equal(expected), "the transferred state is corrupted"
        yield what, f"{memory.nbytes / elapsed_s / 1e9:.2f} GB/s"
    rank.barrier("done", rank.size)


def init_beside_allreduce(rank: Rank, group: Group) -> Rows:
    """Build a second communicator while the first one is in use, as ``build_ahead`` does."""
    second = rank.group(120)
    times = []
    built = torch.zeros(1, device="cuda")
    with ThreadPoolExecutor(1) as pool:
        build = pool.submit(second.build, "ahead", rank.number, rank.size)
        while built.item() < rank.size:
            built.fill_(build.done())
            times.append(seconds(lambda: group.allreduce(built).wait()))
        build.result()
    yield "longest allreduce during another init", f"{1e3 * max(times):.1f} ms"


def death_in_collective(rank: Rank) -> Rows:
    torch.cuda.set_device(rank.device)
    rank.connect(group := rank.group(), "three", 3)
    rank.barrier("connected", 3)
    if rank.number == 2:
        time.sleep(0.5)
        os._exit(0)
    work = group.allreduce(torch.ones(1 << 18, device="cuda"))
    with suppress(CommunicatorError):
        work.wait(timedelta(seconds=1))
    started = time.perf_counter()
    group.abort()
    with suppress(CommunicatorError):
        work.wait()
    stopped_s = time.perf_counter() - started
    built_s = rank.connect(group, "two", 2)
    way = _communicator_of(group).plan.way if rank.backend == "nccl" else "init"
    yield "peer dies in a collective", f"stopped in {stopped_s:.3f} s, rebuilt by {way} in {built_s:.3f} s"
    rank.barrier("done", 2)


def death_in_build(rank: Rank, fraction: float) -> Rows:
    """Rank 2 exits after ``fraction`` of the time that an init takes."""
    torch.cuda.set_device(rank.device)
    rank.connect(group := rank.group(), "warm-up", 3)
    init_s = rank.connect(group, "timed", 3)
    call = Nccl.call

    def die_in_init(self: Nccl, name: str, *arguments: object) -> None:
        if name == "CommInitRankConfig":
            if not fraction:
                os._exit(0)
            threading.Timer(fraction * init_s, os._exit, (0,)).start()
        call(self, name, *arguments)

    if rank.number == 2:
        Nccl.call = die_in_init
    rank.barrier("connected", 3)
    group.timeout_s = 1 + 2 * init_s
    outcome = "completed first"
    try:
        group.build("doomed", rank.number, 3)
    except CommunicatorError:
        outcome = "was abandoned"
    if rank.number == 2:
        os._exit(0)
    group.timeout_s = 60
    built_s = rank.connect(group, "two", 2)
    for thread in threading.enumerate():  # A fault in the cleanup would show only now.
        if thread.name == "nccl abort":
            thread.join(15)
    rank.connect(group, "again", 2)
    blocked = sum(thread.name == "nccl build" for thread in threading.enumerate())
    yield (
        f"peer dies {fraction:.0%} into an init",
        f"the init {outcome}, rebuilt in {built_s:.3f} s, {blocked} call(s) still blocked",
    )
    rank.barrier("done", 2)


def _group_beside_torchs(rank: Rank) -> Group:
    """Create torch's default process group, and return one of ours that has no communicator yet."""
    torch.cuda.set_device(device := torch.device("cuda", rank.device))
    group = rank.group(30)  # Its backend sets the environment, which torch's first communicator reads.
    dist.init_process_group(
        "nccl", store=rank.store("torch"), rank=rank.number, world_size=rank.size, device_id=device
    )
    return group


def queued_kernels(rank: Rank) -> Rows:
    """Rank 0 stops collectives that are still queued behind one of torch's, as when a peer dies during a backward."""
    group = _group_beside_torchs(rank)
    rank.connect(group, "first", 2)
    stopped = _communicator_of(group)
    bucket = torch.ones(1 << 18, device="cuda")
    dist.all_reduce(bucket)  # The first one connects, which blocks the host.
    torch.cuda.synchronize()
    if rank.number == 0:
        dist.all_reduce(bucket)
        for _ in range(3):
            stopped.allreduce(bucket)
        assert stopped.wait_for_launches(30), "the library has not queued the kernels"
        group.abort()
    rank.barrier("stopped", 2)
    time.sleep(1)  # A revoke that does not wait for the kernels has ended by now.
    started = time.perf_counter()
    if rank.number == 1:
        dist.all_reduce(bucket)
    else:
        assert stopped.quiet.wait(30), "kernels that were queued during the stop have not ended"
        way = "revoke" if stopped.handle.revoked else "abort"
        if stopped.handle.revoked and stopped.handle.aborting:
            way = "abort, because the revoke missed them,"
        yield "queued kernels", f"stopped by {way} in {time.perf_counter() - started:.3f} s"
    rank.barrier("ended", 2)
    rank.connect(group, "second", 2)
    rank.barrier("done", 2)


def beside_fsdp(rank: Rank) -> Rows:
    """Two groups train with FSDP2 and average with our collectives. torch's own allreduce is the reference."""
    group = _group_beside_torchs(rank)
    mesh = init_device_mesh("cuda", (2, rank.size // 2), mesh_dim_names=("groups", "shard"))
    replica, shard = divmod(rank.number, rank.size // 2)
    group.build(f"shard {shard}", replica, 2)
    width = 2 * rank.size_mb
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(8))).cuda()
    for module in (*model, model):
        fully_shard(module, mesh=mesh["shard"])
    bucket_bytes = 8 * width * width // rank.size  # One layer's shard.
    reducer = GradientReducer(
        list(model.named_parameters()), bucket_bytes=bucket_bytes, first_bucket_bytes=bucket_bytes
    )
    inputs = torch.randn(width, width, device="cuda") + rank.number

    def step(communicator: Any, after_backward: Callable[[], None] = lambda: None) -> None:
        model.zero_grad()
        reducer.begin(communicator, 1.0)
        model(inputs).square().mean().backward()
        after_backward()
        if communicator is not None:
            OperationWork(reducer.post(communicator).operations, []).wait()
        reducer.write_back(2.0)

    def release_late_group() -> None:
        assert reducer.has_posted(), "nothing was sent during the backward"
        torch.cuda.current_stream().synchronize()  # If our kernel holds it up, our timeout ends this wait.
        rank.barrier("computed", rank.size)
        assert group.communicator.error is None, (
            'the backward waits for a late group; set reduce_after_backward = "always"'
        )

    def gradients() -> torch.Tensor:
        return torch.cat([cast("DTensor", one.grad).to_local().flatten() for one in model.parameters()])

    yield "FSDP2 step without our collectives", f"{1e3 * seconds(lambda: step(None), 5):.1f} ms"
    dist.all_reduce(expected := gradients() / 2, group=mesh.get_group("groups"))
    shares_queues = _communicator_of(group).shares_queues
    overlaps = _communicator_of(group).launches_ahead and not shares_queues
    for when in ("after", "during") if overlaps else ("after",):
        reducer.hold(when == "after")
        step_s = seconds(lambda: step(_communicator_of(group)), 5)
        torch.testing.assert_close(gradients(), expected, rtol=1e-3, atol=1e-3 * expected.abs().max().item())
        yield f"FSDP2 step, reduced {when} the backward", f"{1e3 * step_s:.1f} ms"
    if overlaps:
        if replica == 0:
            step(_communicator_of(group), release_late_group)
        else:
            rank.barrier("computed", rank.size)
            step(_communicator_of(group))
        yield "backward while the other group is late", "not held up"
    orders = "opposite launch orders"
    if shares_queues:
        yield (
            orders,
            f"{NOT_TRIED}: hardware queues may be shared, so gradients are reduced after the backward",
        )
    elif opposite_orders(group, mesh.get_group("shard"), bool((replica + shard) % 2), 3 * bucket_bytes):
        yield orders, "no deadlock"
    else:
        yield orders, f'{FAILED}: deadlock; set reduce_after_backward = "always"'
    rank.barrier("done", rank.size)


def replicated_ranks(rank: Rank) -> Rows:
    """Two groups sum within the group and then between the groups, on two communicators of ours."""
    torch.cuda.set_device(device := torch.device("cuda", rank.device))
    ranks = rank.size // 2
    width = 2 * rank.size_mb
    group = rank.group(30)
    replica, shard = divmod(rank.number, ranks)
    group.build(f"shard {shard}", replica, 2)
    within = WithinGroup(rank.store(f"group {replica}"), shard, ranks, "127.0.0.1", 60_000, lambda _: None)

    def step(model: torch.nn.ParameterList, reducer: GradientReducer, shards: GroupShards) -> None:
        model.zero_grad()
        reducer.begin(_communicator_of(group), 1.0)
        torch.stack([(layer * rank.number).sum() for layer in model]).sum().backward()
        OperationWork(reducer.post(_communicator_of(group)).operations, []).wait()
        reducer.write_back(2.0)
        shards.next_round()
        shards.gather()
        sharding_of(reducer).write_gathered()

    for mode in ("auto", "always"):
        model = torch.nn.ParameterList(torch.ones(width, width) for _ in range(8)).cuda()
        size = model[0].nbytes
        reducer = GradientReducer(
            list(model.named_parameters()), bucket_bytes=size, first_bucket_bytes=size, after_backward=mode
        )
        shards = GroupShards(within, ranks, device)
        sharding_of(reducer).shard(shards)
        step_s = seconds(partial(step, model, reducer, shards), 3)
        for layer in model:
            torch.testing.assert_close(layer.grad, torch.full_like(layer, (rank.size - 1) / 2))
        yield f'replicated ranks, reduce_after_backward = "{mode}"', f"{1e3 * step_s:.1f} ms"
    rank.barrier("done", rank.size)


def opposite_orders(ours: Group, theirs: Any, ours_first: bool, size_bytes: int) -> bool:
    """Launch our allreduce and torch's, on three high-priority streams like FSDP2's. Return False if they deadlock.

    This breaks NCCL's rule on purpose, as a retried ``Manager.allreduce`` may.
    """
    tensors = [torch.ones(size_bytes // 4, device="cuda") for _ in range(4)]
    streams = [torch.cuda.Stream(priority=-1) for _ in range(3)]

    def launch_theirs() -> None:
        for stream, tensor in zip(streams, tensors[1:], strict=True):
            with torch.cuda.stream(stream):
                dist.all_reduce(tensor, group=theirs)

    torch.cuda.synchronize()
    launch_theirs()  # Connecting blocks the host, so both must have connected before.
    torch.cuda.synchronize()
    ours.allreduce(tensors[0]).wait()
    if not ours_first:
        launch_theirs()
        time.sleep(0.5)
    work = ours.allreduce(tensors[0])
    if ours_first:
        time.sleep(0.5)
        launch_theirs()
    with suppress(CommunicatorError):
        work.wait()
    torch.cuda.synchronize()
    return work.is_success()
