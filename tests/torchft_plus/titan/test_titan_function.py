"""Config functions of torchtitan 0.3, and run files written for them on 0.4. They are trained in tests/e2e/titan_matrix."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = pytest.mark.titan
needs_0_3 = pytest.mark.torchtitan("0.3", "0.4", "0.5")
only_0_3 = pytest.mark.torchtitan("0.3")
VERSION = versions.check_installed()
GRAPH = "accelerator_graph" if VERSION >= (0, 5) else "cuda_graph"
LLAMA = "--module llama3 --config=llama3_debugmodel"
EXAMPLE = """
run = "llama3:llama3_debugmodel"
hf_assets_path = "outputs/assets/tokenizer"
dataloader.dataset_path = "outputs/assets/text"
optimizer.param_groups.0.optimizer_kwargs.lr = 3e-4
[training]
steps = 20
seq_len = 64
local_batch_size = 1
[fault_tolerance]
enable = true
[launch]
replicas = 2
"""


@pytest.fixture(autouse=True)
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("tokenizer", "text"):
        (tmp_path / "outputs" / "assets" / name).mkdir(parents=True)
    (tmp_path / "run.toml").write_text(EXAMPLE)
    (tmp_path / "lacks_a_package.py").write_text("import not_installed")
    monkeypatch.chdir(tmp_path)


def settings(line: str) -> Any:
    config = complete(read(line.split(), {"TORCHFT_LIGHTHOUSE": "a:1", "REPLICA_ID": "1"}), VERSION)
    return load_adapter(VERSION).settings(config)


@needs_0_3
def test_a_command_line_of_torchtitan_needs_no_file() -> None:
    theirs = f"{LLAMA} --dump-folder /out --training.global-batch-size 32 --checkpoint.enable"
    made = settings(
        f"{theirs} --fault-tolerance.group-size 2 --fault_tolerance.enable activation-checkpoint:none"
    )
    stock = settings(theirs)
    assert (made.dump_folder, stock.dump_folder) == ("/out/replica_1", "/out")
    assert getattr(made.training, f"disable_{GRAPH}s")
    assert hasattr(made._owner, "manager") and not hasattr(stock._owner, "manager")
    if VERSION == (0, 3):
        assert (made.training.global_batch_size, stock.training.global_batch_size) == (32, 32)
        assert (made.checkpoint.folder, made.activation_checkpoint) == ("/out/checkpoint", None)
    else:
        assert [one.training.num_tokens_per_train_step for one in (made, stock)] == [32 * 2048] * 2
        assert (made.checkpointer.folder, made.activation_remat) == ("/out/checkpoint", None)


@needs_0_3
def test_the_command_line_overrides_the_file_and_that_the_function() -> None:
    assert main(["check", "run.toml"]) == 0
    made = settings("--job.config_file run.toml --training.seq_len 32")
    if VERSION == (0, 3):
        assert (made.training.seq_len, made.training.steps, made.lr_scheduler.warmup_steps) == (32, 20, 2)
        assert made.optimizer.param_groups[0].optimizer_kwargs["lr"] == 3e-4
        return
    assert made.training.num_tokens_per_microbatch_per_dp_rank == made.model.max_context_length == 32
    assert (made.training.steps, made.optim.lr_scheduler.warmup_steps) == (20, 2)
    assert made.optim.optimizer.optimizers[0].lr == 3e-4
    assert made.dataloader.dataset.dataset.source.path == "outputs/assets/text"


@needs_0_3
@pytest.mark.parametrize(
    ("old", "new", "sentence"),
    [
        (":llama3_debugmodel", "", 'expected "package.module:function"'),
        ("llama3_debugmodel", "none", "'none' not found"),
        ("llama3:", "lacks_a_package:", "No module named 'not_installed'"),
        ("llama3:llama3_debugmodel", "os:getcwd", "must return a Trainer.Config"),
        ("steps", "stepps", "such as training.steps."),
        ("20", "'20'", "training.steps is '20', expected int."),
        ("64", "'64'", "is '64', expected int."),
        (
            "seq_len = 64",
            "dtype = 'int8'",
            f"{'precision' if VERSION >= (0, 5) else 'training'}.dtype is 'int8', expected",
        ),
        ("steps", "steps.a", "cannot be a table"),
        ("seq_len = 64", "num_tokens_per_train_step = 65", "make it a multiple of"),
        ("seq_len = 64", "disable_cuda_graphs = false", f"training.disable_{GRAPH}s is false"),
        ("assets/text", "none", "dataloader.dataset_path is 'outputs/none'"),
        ("[training]", "parallelism.tensor_parallel_degree = 2\n[training]", "needs 2 ranks"),
    ],
)
def test_check_finds_a_mistake(old: str, new: str, sentence: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("run.toml").write_text(EXAMPLE.replace(old, new))
    assert main(["check", "run.toml"]) == 2
    assert sentence in capsys.readouterr().err


@only_0_3
def test_options_that_need_a_newer_torch_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    load_adapter((0, 3))
    monkeypatch.setattr("torch.__version__", "2.13.0")
    with pytest.raises(ConfigError, match=r"use torch 2\.14"):
        settings(f"{LLAMA} --parallelism.spmd_backend spmd_types")


def test_a_module_without_a_config_and_an_older_torchtitan_are_refused() -> None:
    with pytest.raises(ConfigError, match="go together"):
        read(["--module", "llama3"], {})
    with pytest.raises(ConfigError, match=r"needs torchtitan 0\.3"):
        complete(read(LLAMA.split(), {}), (0, 2))


@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.parametrize("key", ["optim.enable_cuda_graph", "training.cuda_graph_per_microbatch_group"])
def test_diloco_allows_only_the_cuda_graph_of_the_forward_and_backward(key: str) -> None:
    Path("run.toml").write_text(
        EXAMPLE.replace("enable = true", 'enable = true\nsemi_sync_method = "diloco"\nsync_steps = 5')
    )
    assert getattr(settings("--job.config_file run.toml").training, f"disable_{GRAPH}s")
    line = "--job.config_file run.toml --training.disable_cuda_graphs false"
    assert not getattr(settings(line).training, f"disable_{GRAPH}s")
    with pytest.raises(ConfigError, match=f"{key} is true".replace("cuda_graph", GRAPH)):
        settings(f"{line} --{key} true")
