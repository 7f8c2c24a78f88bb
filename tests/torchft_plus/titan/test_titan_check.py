"""``torchft-plus check`` with the installed torchtitan."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.device.environment import VISIBLE
from torchft_plus.titan import check, versions
from torchft_plus.titan.check import config_of, micro_batches_of

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import ROOT

from torchft_plus.cli import main
from torchft_plus.titan.config import read

pytestmark = pytest.mark.titan
DEMO = str(ROOT / "configs" / "llama3_debug_cpu.toml")


@pytest.fixture(autouse=True)
def checkout_with_assets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("tokenizer", "text"):
        (tmp_path / "outputs" / "assets" / name).mkdir(parents=True)
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("file", sorted((ROOT / "configs").glob("*.toml")), ids=lambda file: file.stem)
def test_every_shipped_file_passes_check(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["check", str(file)]) == 0, capsys.readouterr().err
    assert "Not checked: " in capsys.readouterr().out


@pytest.mark.parametrize(("hides_gpus", "warns"), [(False, True), (True, False)])
def test_groups_that_would_take_the_same_gpu_get_a_warning(
    hides_gpus: bool, warns: bool, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("torchft_plus.tools.runs.check.has_gpu_driver", lambda: True)
    for name in VISIBLE:
        monkeypatch.delenv(name, raising=False)
    assert main(["check", DEMO, *["--launch.env.CUDA_VISIBLE_DEVICES=-1"] * hides_gpus]) == 0
    assert ("would use the same GPUs" in capsys.readouterr().err) == warns


OF_THE_MODEL = {
    "--model.name llama9": "model.name is 'llama9'",
    "--model.flavor 9B": "model.flavor is '9B'",
}
"""``run`` leaves these to its trainers, which exit with the same message and status."""
OF_THE_MACHINE = {
    "--model.hf_assets_path none": "model.hf_assets_path is 'none'",
    "--training.dataset_path none": "training.dataset_path is 'none'",
    "--launch.gpus_per_rank 512": "1536 GPUs",
    "--launch.gpus_per_rank 512 --fault_tolerance.process_group nccl": "GPU",
}
OF_THE_FILE = {
    "--parallelism.tensor_parallel_degree 2": "needs 2 ranks in a group (tensor_parallel_degree 2)",
    "--parallelism.pipeline_parallel_degree 2": "needs 2 ranks in a group (pipeline_parallel_degree 2)",
    "--parallelism.expert_parallel_degree 3": "experts are not spread over groups",
    "--fault_tolerance.batch elastic --training.global_batch_size 4": "counts over all 3 groups",
    "--fault_tolerance.batch wait --training.global_batch_size 9 --training.local_batch_size 2": "a multiple of 6",
    "--training.global_batch_size 9 --training.local_batch_size 2": "a multiple of 2",
    "--fault_tolerance.batch wait --launch.max_replicas 4 --fault_tolerance.group_size 4": "remove launch.max_replicas",
    "--launch.gpus_per_rank 1 --fault_tolerance.process_group gloo": "on the GPU: remove it",
    "--fault_tolerance.process_group nccl --training.enable_cpu_offload": "on the CPU: remove it",
    "--optimizer.lr nan": "optimizer.lr is nan",
    "--fault_tolerance.checkpoint_on_sigterm": "needs checkpoint.enable",
}
MISTAKES = OF_THE_MODEL | OF_THE_MACHINE | OF_THE_FILE
FOUND_BY = {
    "check": MISTAKES,
    **dict.fromkeys(("run", "chaos"), OF_THE_MACHINE | OF_THE_FILE),
    **dict.fromkeys(("slurm", "kubernetes --image image", "skypilot"), OF_THE_MODEL | OF_THE_FILE),
}


@pytest.mark.parametrize(
    ("command", "mistake"),
    [
        (name, one)
        for name, found in FOUND_BY.items()
        for at, one in enumerate(found)
        if name == "check" or at in (0, len(found) - 1)  # One mistake of each kind.
    ],
)
def test_a_mistake_is_found_without_starting(
    command: str, mistake: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in VISIBLE:
        monkeypatch.delenv(name, raising=False)
    Path("run.toml").write_text(Path(DEMO).read_text())
    assert main([*command.split(), "run.toml", *mistake.split()]) == 2
    said = capsys.readouterr()
    assert MISTAKES[mistake] in said.err and said.err.count("\n") == 1 and not said.out


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "global_batch_size = 48\n[launch]\nreplicas = 1\nranks_per_replica = 4\n[parallelism]\ntensor_parallel_degree = 2",
            (8, 3),
        ),
        (
            "global_batch_size = 48\n[parallelism]\ndata_parallel_shard_degree = 2\ndata_parallel_replicate_degree = 2",
            (4, 3),
        ),
        ("global_batch_size = 48\n[parallelism]\npipeline_parallel_degree = 2", (None, 1)),
        ("", (0, 3)),
    ],
)
def test_the_micro_batches_of_a_step_follow_from_the_data_parallel_ranks(text: str, expected: tuple) -> None:
    Path("run.toml").write_text(f"fault_tolerance.enable = true\n[training]\nlocal_batch_size = 3\n{text}")
    run = RunFile.read(Path("run.toml"), [])
    assert micro_batches_of(run, config_of(run)) == expected


def test_an_elastic_batch_counts_over_the_groups_that_the_run_starts_with() -> None:
    Path("run.toml").write_text(
        "training.global_batch_size = 8\nfault_tolerance = { enable = true, batch = 'elastic' }\n"
        "[launch]\nreplicas = 2\nmax_replicas = 4"
    )
    config = read(["--job.config_file", "run.toml"], {"TORCHFT_LIGHTHOUSE": "b:1"})
    assert (config.group_size, config.batch_groups, config.tables["training"]["global_batch_size"]) == (
        4,
        2,
        4,
    )
    assert "launch.max_replicas = 4" in config.warnings[0]


def test_a_job_can_be_made_for_a_model_that_only_the_cluster_has() -> None:
    volume = ["--data-claim", "data", "--job.dump_folder", "/data/run"]
    assert main(["kubernetes", DEMO, "--image", "image", "--model.name", "ours", "--no-check", *volume]) == 0


@pytest.mark.parametrize("newer", [0, 1])
def test_a_newer_torch_is_a_warning(
    newer: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    tested = 16 if versions.check_installed() >= (0, 4) else 14
    torch = f"2.{tested + newer}.9.dev1+cu130"
    monkeypatch.setattr(
        versions, "installed", {"torch": torch, "torchtitan": versions.installed("torchtitan")}.get
    )
    assert main(["check", DEMO]) == 0
    assert (f"torch {torch} is newer than 2.{tested}" in capsys.readouterr().err) == newer


@pytest.mark.parametrize(
    ("written", "given", "noted"),
    [
        ("node11:29510", "node11:2951", True),
        ("my-node:1", "node:1", True),
        ("node:1", "http://node:1/", False),
    ],
)
def test_lighthouse_addresses_are_compared_whole(written: str, given: str, noted: bool) -> None:
    Path("run.toml").write_text(f"[fault_tolerance]\nenable = true\nlighthouse = '{written}'")
    assert len(read(["--job.config_file", "run.toml"], {"TORCHFT_LIGHTHOUSE": given}).notes) == noted


def test_the_global_batch_is_split_between_groups_and_overrides_are_reported(tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text(
        "[fault_tolerance]\nenable = true\nbatch = 'elastic'\ngroup_size = 4\nlighthouse = 'a:1'\n"
        "[training]\nglobal_batch_size = 64"
    )
    config = read(["--job.config_file", str(file)], {"TORCHFT_LIGHTHOUSE": "b:1"})
    assert config.tables["training"]["global_batch_size"] == 16
    assert "TORCHFT_LIGHTHOUSE=b:1 overrides" in config.notes[0]
    assert config.warnings[0] == "training.global_batch_size = 64 counts over all 4 groups, 16 each"


def test_a_pipeline_of_torchtitan_0_3_is_refused_on_torch_2_13(monkeypatch: pytest.MonkeyPatch) -> None:
    config = read(
        [
            "--job.config_file",
            DEMO,
            "--parallelism.pipeline_parallel_degree",
            "2",
            "--fault_tolerance.batch",
            "elastic",
        ],
        {"TORCHFT_LIGHTHOUSE": "a:1"},
    )
    monkeypatch.setattr(check, "installed", lambda _: "2.13.0")
    check.check_layout(config, (0, 2), 2)
    with pytest.raises(ConfigError, match=r"cannot run on a torch before 2\.14"):
        check.check_layout(config, (0, 3), 2)
