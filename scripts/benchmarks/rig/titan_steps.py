"""The part of ``bench rig`` that runs TorchTitan on the fake RCCL, as a stock job of two ranks and as two groups."""

from __future__ import annotations

import json
import socket
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import mean

from benchmarks.harness.children import ROOT, Child, ChildFailed

LAYERS = 48
TENSORS = 6 * LAYERS + 3
MICRO_BATCHES = 6
TOKENS = 16
STEPS = 16
STOCK = "stock trainer"
PLUGIN = "plugin, constant batch"
_DEADLINE_S = 1200
_COMMON = f"""
run = "benchmarks.rig.recipe:timed_llama"
training.num_tokens_per_train_step = {2 * MICRO_BATCHES * TOKENS}
training.steps = {STEPS}
parallelism.data_parallel_shard_degree = 1
dump_folder = "{{folder}}/dump"
hf_assets_path = "{{folder}}/tokenizer"
dataloader.dataset.dataset.source.load_dataset_kwargs.data_files = "{{folder}}/text/data.json"
"""
_OWN = {
    STOCK: "parallelism.data_parallel_replicate_degree = 2\n",
    PLUGIN: """
[fault_tolerance]
enable = true
min_replica_size = 2
[launch]
replicas = 2
gpus_per_rank = 1
folder = "{folder}/run"
""",
}


def between_steps(job: str, folder: Path) -> list[float]:
    """Run ``job``. Return the training thread's CPU time in ms after each step but the last, as the mean of the ranks.

    Raises:
        ChildFailed: the job fails.
    """
    sys.path.append(str(ROOT / "tests"))
    from fake_cuda.build import environment

    from torchft_plus.titan import assets

    (times := folder / "times").mkdir(parents=True)
    assets.make(folder, count=400)
    (file := folder / "run.toml").write_text((_COMMON + _OWN[job]).format(folder=folder), encoding="utf-8")
    variables = environment(folder, rocm=True, rccl="rccl-2.30") | {
        "TIMES": str(times),
        "HF_HUB_OFFLINE": "1",
    }
    variables["PYTHONPATH"] += f":{ROOT / 'scripts'}"
    words, places = _processes(job)
    command = [sys.executable, "-m", *words, str(file)]
    with ExitStack() as stack:
        children = [Child(job, command, variables | place, folder / "job.log") for place in places]
        for child in children:
            stack.callback(child.end)
        for child in children:
            child.wait_or_kill(_DEADLINE_S)
            if child.process.returncode:
                raise ChildFailed(f"{job} ended with status {child.process.returncode}, see {child.log}")
    ranks = [json.loads(path.read_text()) for path in times.iterdir()]
    return [mean(step) for step in zip(*ranks, strict=True)]


def _processes(job: str) -> tuple[list[str], list[dict[str, str]]]:
    """Return the words before the run file, and the variables of each process."""
    if job == PLUGIN:
        return ["torchft_plus", "run"], [{}]
    with socket.create_server(("127.0.0.1", 0)) as probe:
        world = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(probe.getsockname()[1])}
    places = [world | {"RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
    return ["torchft_plus.titan", "--job.config_file"], places
