"""What AMD's users run on other torchtitans than 0.4: Float8 layers on 0.2.2 and 0.3, and 0.5 on the fake RCCL.

``scripts/test`` names the test for each of these environments. One of two FSDP2 groups is killed and returns. The run
is then stopped, and the stock job takes as many steps.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from differential import outputs
from fake_cuda import build
from fake_cuda.control import PRIMUS
from support import forks
from support.ports import free_port
from titan_kill import stop_after_the_return
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from torchft_plus.titan import assets, versions
from torchft_plus.tools.verify import readers

pytestmark = [pytest.mark.e2e, pytest.mark.titan, pytest.mark.timeout(900)]

FLOAT8_ON_0_2 = """
experimental.custom_import = "amd_jobs"
job.dump_folder = "{dump}"
model.flavor = "tiny"
model.hf_assets_path = "tokenizer"
model.converters = ["quantize.linear.float8"]
training.dataset_path = "./text"
quantize.linear.float8.emulate = true
quantize.linear.float8.enable_fsdp_float8_all_gather = true
quantize.linear.float8.precompute_float8_dynamic_scale_for_fsdp = true
quantize.linear.float8.filter_fqns = ["output"]
validation = {{ enable = true, freq = 1000, steps = 1, dataset_path = "./text", dataset = "c4_test", seq_len = 16 }}
profiling = {{ enable_profiling = true, profile_freq = 2, profiler_warmup = 1 }}
"""
FLOAT8_ON_0_3 = """
run = "amd_jobs:float8"
dump_folder = "{dump}"
hf_assets_path = "tokenizer"
dataloader.dataset_path = "./text"
validator = {{ enable = true, freq = 4, steps = 1, dataloader = {{ dataset = "c4_test", dataset_path = "./text" }} }}
profiler = {{ enable_profiling = true, profile_freq = 2, profiler_warmup = 1, profiler_repeat = 1 }}
"""
BEFORE_0_4 = """
training.local_batch_size = 1
training.seq_len = 16
lr_scheduler = {{ warmup_steps = 2, min_lr_factor = 1.0 }}
checkpoint = {{ enable = true, interval = 1000, last_save_model_only = false }}
"""
ON_0_5 = """
run = "amd_jobs:plain"
dump_folder = "{dump}"
hf_assets_path = "tokenizer"
training.num_tokens_per_train_step = 64
training.disable_cuda_graphs = true
optim.lr_scheduler = {{ warmup_steps = 2, min_lr_factor = 1.0 }}
checkpointer = {{ interval = 1000, last_save_model_only = false }}
"""
EVERY_JOB = """
training.steps = {steps}
parallelism.data_parallel_shard_degree = 2
comm.trace_buf_size = 0
metrics.log_freq = 1
metrics.enable_tensorboard = true
debug.seed = 1
"""
WITH_A_KILL = """
fault_tolerance = { enable = true, digest_every = 1, timeout_ms = 120000 }
launch = { replicas = 2, ranks_per_replica = 2, max_restarts = 1 }
chaos = [{ at_step = 3, kill = "replica_1" }]
"""


def saved_tensors(dump: Path) -> dict[str, torch.Tensor]:
    """Return the weights and the optimizer's tensors in a job's only checkpoint."""
    (metadata,) = dump.rglob(".metadata")
    for file in metadata.parent.glob("*.distcp"):  # `torchft-plus verify` can compare them too.
        assert {type(value) for value in readers.read(file).values.values()} <= {torch.Tensor}
    dcp_to_torch_save(metadata.parent, dump / "whole.pt")
    state = torch.load(dump / "whole.pt", weights_only=False)
    return {name: value for name, value in (state | state["optimizer"]).items() if torch.is_tensor(value)}


def losses_before(last_step: int, dump: Path) -> dict[tuple[str, int], float]:
    """The stop may interrupt the last step's validation."""
    points = outputs.curves(dump).items()
    return {(tag, step): value for (tag, step), value in points if "loss" in tag and step < last_step}


def run_stock(folder: Path, variables: Mapping[str, str], **options: Any) -> None:
    """Run HSDP on four ranks. torchrun cannot fork them on the fake ROCm, where it initializes the driver."""
    command = ["python", "-m", "torchft_plus.titan", "--job.config_file=stock.toml"]
    command += ["--parallelism.data_parallel_replicate_degree=2"]
    world = {**variables, "WORLD_SIZE": "4", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}

    def run_rank(rank: str) -> None:
        own = world | {"RANK": rank, "LOCAL_RANK": rank}
        forks.run(command, env=own, cwd=folder, check=True, timeout=300, **options)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(run_rank, "0123"))


def compare_with_stock(
    job: str, folder: Path, flags: list[str], variables: Mapping[str, str], **options: Any
) -> str:
    """Run ``job`` with a kill and as the stock job, and return the killed group's log."""
    assets.make(folder, count=400)
    job += EVERY_JOB
    paths = filter(None, [variables.get("PYTHONPATH"), str(Path(__file__).parent)])
    variables = {**variables, "PYTHONPATH": os.pathsep.join(paths)}
    (file := folder / "run.toml").write_text(job.format(dump="ours", steps=1000) + WITH_A_KILL)
    summary, starts, _ = stop_after_the_return(file, folder, flags, variables, cwd=folder, **options)
    assert starts == ["zygote"]

    (folder / "stock.toml").write_text(job.format(dump="stock", steps=summary["steps"]))
    run_stock(folder, variables, **options)

    ours = saved_tensors(folder / "ours")
    assert "norm.weight" in ours and any("exp_avg" in name for name in ours)
    # A sum of two gradients is the same in either order, so not even the rounding may differ.
    torch.testing.assert_close(ours, saved_tensors(folder / "stock"), rtol=0, atol=0)
    curves, stock_curves = (losses_before(summary["steps"], folder / name) for name in ("ours", "stock"))
    assert ("validation_metrics/loss", 1) in curves and curves == pytest.approx(stock_curves, rel=1e-5)
    return (folder / "run/logs/replica_1.0.log").read_text()


def test_float8_layers_end_as_in_the_stock_job(tmp_path: Path) -> None:
    job = {(0, 2): FLOAT8_ON_0_2, (0, 3): FLOAT8_ON_0_3}[versions.check_installed()]
    preload = (*forks.TITAN, "torchao.float8")
    log = compare_with_stock(job + BEFORE_0_4, tmp_path, [], os.environ, preload=preload)
    assert "layers.0.feed_forward.w1 is a Float8Linear" in log
    traces, stock_traces = (
        {name for name in outputs.dumped_names(tmp_path / dump) if "iteration_2/" in name}
        for dump in ("ours", "stock")
    )
    assert traces == stock_traces and len(traces) == 4


def test_a_job_on_rccl_ends_as_the_stock_job(tmp_path: Path) -> None:
    try:
        variables = build.environment(tmp_path, rocm=True, rccl="rccl-2.30") | PRIMUS
    except build.Unavailable as error:
        pytest.skip(str(error))
    variables["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    interpreter = forks.Interpreter(variables=tuple(variables.items()))
    flags = ["--launch.gpus_per_rank=1"]
    log = compare_with_stock(
        ON_0_5, tmp_path, flags, variables, preload=("fake_cuda.titan_imports",), interpreter=interpreter
    )
    assert "RCCL 2.30.4" in log and not (tmp_path / "misordered").exists()
    assert not any("VIOLATION" in one.read_text() for one in tmp_path.glob("run/logs/*.log"))
