"""How often a healthy step makes the host wait for the device, and how many kernels it launches."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from fake_cuda.control import Fake
from gpu_titan import SHARES_IMPORTS, run_python
from support import forks
from support.ports import free_port
from support.rank_processes import Rank, run_ranks
from torch import nn

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import ConstantBatch, Manager, ProcessGroupNCCL
from torchft_plus.core.device.copies import HostCopy, QueuedCopies
from torchft_plus.core.reduce.readback import read_scalars
from torchft_plus.core.state.model.movement import CONTENT_BYTES, _fingerprints

pytestmark = pytest.mark.timeout(1200)

MOST_FURTHER_LAUNCHES = 45
"""In a step of three micro-batches, over the stock job's."""
MOST_IDLE_CALLS = 320
"""Calls of our functions on the training thread, from the step's wait to its next kernel."""


def _constant_steps(rank: Rank, lighthouse: str) -> None:
    torch.cuda.set_device(rank.rank)
    model, fake = nn.ParameterList(torch.ones(4) for _ in range(3)).cuda(), Fake()
    manager = Manager(
        ProcessGroupNCCL(),
        min_replica_size=2,
        lighthouse_addr=lighthouse,
        replica_id=f"group_{rank.rank}",
        timeout=timedelta(seconds=120),
        accept_differences=["steps_skipped"],
    )
    manager.state.register_module("model", model)

    def backward(value: float, tokens: float) -> torch.Tensor:
        loss = sum(parameter.sum() for parameter in model) * value / tokens
        loss.backward()
        return loss

    def load(shard: int, position: int) -> float:
        return torch.nan if position == 4 else shard + position

    batch = ConstantBatch(manager, model, 8, load=load, count=len, backward=backward)
    fake["jitter_us"] = 1000
    for step in range(5):
        plan = manager.start_step()
        model.zero_grad()
        fake["host_syncs"] = 0
        outcome = batch.run(plan)
        assert outcome.applied == (step != 4)
        assert step != 3 or fake["host_syncs"] == 1
        if outcome.applied:
            assert outcome.scalars["loss_sum"] == pytest.approx(12 * (28 + 8 * step))
            assert model[0].grad.tolist() == pytest.approx([3.5 + step] * 4)
    manager.shutdown()


def test_one_wait_reads_all_losses_and_checks_the_gradients() -> None:
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=2, heartbeat_timeout_ms=30_000) as lighthouse:
        run_ranks(_constant_steps, 2, lighthouse.address(), timeout_s=150)


def _queued_copies() -> None:
    fake = Fake()
    rows = torch.arange(6).view(2, 3)
    given = [rows, rows.t(), rows[0].expand(4, 3), rows[0, 0], rows[:0], rows.pin_memory()]
    fake["host_syncs"] = 0
    with QueuedCopies():
        moved = [one.to(torch.device("cuda", 0)) for one in given]
    copies = list(map(HostCopy, moved))
    assert all(one.is_cuda for one in moved) and fake["host_syncs"] == fake["bytes_from_pageable"] == 0
    assert all(copy.read().equal(one) for copy, one in zip(copies, given, strict=True))
    fake["host_syncs"] = 0


def _mixed_scalars(_: Rank) -> None:
    _queued_copies()
    given = [(0.5, torch.bfloat16), (2**40 + 1, torch.int64), (0.1, torch.float64), (3, torch.bfloat16)]
    values = [torch.full((), value, dtype=dtype, device="cuda") for value, dtype in given]
    assert read_scalars([torch.tensor(7), *values]) == [7, *(value for value, _ in given)]
    assert Fake()["host_syncs"] == 1


def test_batches_are_copied_without_a_wait_and_scalars_of_mixed_dtypes_are_read_exactly() -> None:
    run_ranks(_mixed_scalars, 1)


def _close_check(_: Rank) -> None:
    sizes = [CONTENT_BYTES // 2, 3, 8] * 40
    tensors, fake = [torch.ones(size + 1, dtype=torch.bfloat16, device="cuda")[1:] for size in sizes], Fake()
    fake["launches"] = 0
    before = _fingerprints(tensors)
    assert fake["launches"] <= 20 and fake["host_syncs"] == 1
    for index in (changed := [0, 4, 8, 117]):
        tensors[index].data[-1:].neg_()
    assert [index for index, look in enumerate(_fingerprints(tensors)) if look != before[index]] == changed


def test_a_close_check_finds_each_changed_tensor_with_few_launches() -> None:
    run_ranks(_close_check, 1)


@SHARES_IMPORTS
def test_the_device_waits_for_torchtitans_step_only_during_the_vote(tmp_path: Path) -> None:
    run_python([str(Path(__file__).with_name("gpu_lone_titan.py")), str(tmp_path)], tmp_path, rocm=False)
    rows = json.loads((tmp_path / "counts.json").read_text())
    print(*rows.items(), sep="\n")
    stock_few, stock_many = rows["stock 1"], rows["stock 4"]
    assert stock_many["tensors"] > 3 * stock_few["tensors"] - 3
    # With an elastic batch, torchtitan computes all micro-batches in one call.
    for mode, reads in (("constant", [1, 2, 3]), ("elastic", [3, 3, 3])):
        few, many = rows[f"{mode} 1"], rows[f"{mode} 4"]
        for ours, stock in ((few, stock_few), (many, stock_many)):
            assert ours["weights"] == stock["weights"]
            assert ours["host_syncs"] == 1 and ours["bytes_from_pageable"] == 0
            assert ours["reads_after_forwards"] == reads
            assert ours["launches"] <= stock["launches"] + MOST_FURTHER_LAUNCHES
            assert ours["idle_calls"] <= MOST_IDLE_CALLS
        assert many["launches"] - stock_many["launches"] <= few["launches"] - stock_few["launches"] + 2
        assert many["idle_calls"] <= few["idle_calls"] + 5
    assert rows["weighted"]["host_syncs"] == 1  # One of two groups, whose weight is its number of tokens.


@pytest.mark.long
@SHARES_IMPORTS
def test_the_shipped_amd_job_costs_little_more_than_stock_hsdp(tmp_path: Path) -> None:
    """Two groups of two ranks compute two micro-batches each, with about three buckets a layer as at full size."""
    from torchft_plus.titan import assets

    assets.make(tmp_path, count=200)
    script = str(Path(__file__).with_name("gpu_counted_titan.py"))
    shipped = forks.ROOT / "configs/llama3_8b_mi300.toml"
    (stock_file := tmp_path / "stock.toml").write_text(shipped.read_text().partition("[fault_tolerance]")[0])
    small = [
        "--model.flavor=debugmodel",
        f"--model.hf_assets_path={tmp_path}/tokenizer",
        "--training.dataset=c4_test",
        f"--training.dataset_path={tmp_path}/text",
        "--training.seq_len=16",
        "--training.global_batch_size=8",
        "--training.steps=9",
        "--lr_scheduler.warmup_steps=1",
        "--compile.enable=false",
        "--checkpoint.enable=false",
        "--parallelism.data_parallel_shard_degree=2",
        f"--job.dump_folder={tmp_path}/dump",
    ]

    def steps_of_ranks(
        name: str, command: list[str], places: list[dict[str, str]]
    ) -> list[list[dict[str, int]]]:
        def run(place: dict[str, str]) -> None:
            run_python(command, tmp_path, rocm=True, COUNTS_FOLDER=str(folder), **place)

        (folder := tmp_path / name).mkdir()
        with ThreadPoolExecutor(len(places)) as pool:
            list(pool.map(run, places))
        return [list(map(json.loads, file.read_text().splitlines())) for file in folder.iterdir()]

    two_groups = [
        *small,
        "--fault_tolerance.group_size=2",
        "--fault_tolerance.min_replica_size=2",
        "--fault_tolerance.bucket_cap_mb=0.5",
        "--fault_tolerance.timeout_ms=240000",
        "--launch.backend=local",
        "--launch.replicas=2",
        "--launch.ranks_per_replica=2",
        f"--launch.folder={tmp_path}/run",
    ]
    command = json.dumps(["python", script, f"--job.config_file={shipped}", *two_groups])
    launcher = [forks.LAUNCHER, "run", str(shipped), *two_groups, f"--launch.command={command}"]
    ours = steps_of_ranks("ours", launcher, [{}])
    # On ROCm, torchrun would initialize the driver before it forks.
    world = {"WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    ranks = [world | {"RANK": rank, "LOCAL_RANK": rank} for rank in "0123"]
    hsdp = [
        script,
        f"--job.config_file={stock_file}",
        *small,
        "--parallelism.data_parallel_replicate_degree=2",
    ]
    stock = steps_of_ranks("stock", hsdp, ranks)[0]
    assert len(ours) == 4 and not (tmp_path / "misordered").exists()
    ordinary = 6  # It follows the deep checks of the first steps.
    for steps in ours:
        # Varlen attention waits three times for each micro-batch. The vote's wait replaces that for the token counts.
        assert steps[ordinary]["host_syncs"] == stock[ordinary]["host_syncs"] == 7
        assert (steps[ordinary]["backwards"], steps[ordinary]["syncs_between"]) == (2, 0)
        assert steps[ordinary]["syncs_after_backward"] == 1
        assert steps[ordinary]["integer_reductions"] == stock[ordinary]["integer_reductions"] + 1
        assert sum(step["launches"] for step in steps[3:]) <= 1.1 * sum(
            step["launches"] for step in stock[3:]
        )
