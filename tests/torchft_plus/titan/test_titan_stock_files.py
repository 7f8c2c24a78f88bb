"""TorchTitan's tables as its own 0.2.2 files and users write them."""

import importlib.util
from pathlib import Path

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.tools.runs.check import check

pytestmark = pytest.mark.titan
VERSION = versions.check_installed()
ENABLED = "[fault_tolerance]\nenable = true\n"
ENVIRONMENT = {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", "HOME": "/home/me", "DATA": "/data"}
FUNCTION = 'run = "llama3:llama3_debugmodel"\n'
STOCK_KEYS = """
job = { description = "a run", custom_config_module = "torchtitan.components.ft.config" }
model.name = "llama3_ft"
activation_checkpoint = { mode = "selective", selective_ac_option = "2" }
quantize.linear.float8.filter_fqns = ["output"]
quantize.grouped_mm.mx.fqns = ["experts"]
[fault_tolerance]
enable = true
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DATA", raising=False)
    for name in (
        "outputs/assets/tokenizer",
        "outputs/assets/text",
        "tests/assets/tokenizer",
        "tests/assets/c4_test",
    ):
        Path(name).mkdir(parents=True)
    Path("tests/assets/c4_test/data.json").touch()


def configured(text, *overrides, version=VERSION):
    Path("run.toml").write_text(text)
    return complete(read(["--job.config_file", "run.toml", *overrides], ENVIRONMENT), version)


def settings(text, *overrides):
    return load_adapter(VERSION).settings(configured(text, *overrides))


def test_stock_keys_pass_and_each_without_effect_is_named_once(capsys):
    Path("run.toml").write_text(STOCK_KEYS)
    assert main(["check", "run.toml"]) == 0
    named = [line.split()[2] for line in capsys.readouterr().err.splitlines() if "no effect" in line]
    expected = ["[quantize.linear.float8]", "[quantize.grouped_mm.mx]"]
    if VERSION >= (0, 3):
        expected += ["job.custom_config_module", "activation_checkpoint.selective_ac_option"]
    assert named == expected


def test_float8_keeps_its_settings_except_for_precomputed_scales():
    float8 = "[quantize.linear.float8]\nemulate = true\nprecompute_float8_dynamic_scale_for_fsdp = true\n"
    text = f"model.converters = ['float8']\n{float8}{ENABLED}"
    config = configured(text, version=(0, 2))
    assert config.tables["quantize"]["linear"]["float8"] == {
        "emulate": True,
        "precompute_float8_dynamic_scale_for_fsdp": False,
    }
    assert len(config.warnings) == 1
    if VERSION >= (0, 3):
        with pytest.raises(ConfigError, match=r"model\.converters"):
            settings(text)


@pytest.mark.parametrize("thorough", [True, False], ids=["check", "run"])
@pytest.mark.parametrize("start", ["", FUNCTION][: 1 + (VERSION >= (0, 3))])
def test_the_launcher_prints_the_note_on_the_global_batch(start, thorough, capsys):
    keys = f"{ENABLED}batch = 'elastic'\n[launch]\nreplicas = 2"
    Path("run.toml").write_text(f"{start}training.global_batch_size = 32\n{keys}")
    for overrides, each in (([], 16), (["--training.global_batch_size", "64"], 32)):
        check(RunFile.load(Path("run.toml"), overrides), thorough=thorough)
        assert capsys.readouterr().err.count(f"counts over all 2 groups, {each} each") == 1


def test_spellings_give_torchtitan_the_same_config():
    plain = settings(
        "model = { name = 'llama3', flavor = '8B' }\noptimizer.name = 'AdamW'\njob.dump_folder = '/home/me/o'\n"
        "activation_checkpoint.selective_ac_option = '2'\n"
        f"training = {{ steps = 1000, seq_len = 64, dtype = 'bfloat16', dataset_path = '/data/t' }}\n{ENABLED}"
    )
    other = settings(
        "model = { name = 'Llama3', flavor = '8b' }\noptimizer.name = 'adamw'\njob.dump_folder = '~/o'\n"
        f"activation_checkpoint.selective_ac_option = 2\ntraining = {{ steps = 1e3, dtype = 'BFloat16' }}\n{ENABLED}",
        *("--training.seq_len", "64.0", "--training.dataset_path=$DATA/t"),
    )
    assert repr(other.training) == repr(plain.training)
    if VERSION >= (0, 4):
        assert (other.optim, other.model.dim, other.dump_folder) == (plain.optim, 4096, "/home/me/o")
        assert other.dataloader.dataset == plain.dataloader.dataset
        return
    assert other.optimizer == plain.optimizer
    if VERSION < (0, 3):
        assert (other.model, other.job) == (plain.model, plain.job)
        return
    assert (other.model_spec.flavor, other.dump_folder, other.dataloader) == (
        "8B",
        "/home/me/o",
        plain.dataloader,
    )
    made = settings(
        f"{FUNCTION}dump_folder = '~/o'\ntraining = {{ seq_len = 64.0, dtype = 'BFloat16' }}\n{ENABLED}",
        *(
            "--training.steps",
            "1e3",
            "--dataloader.dataset-path",
            "$DATA/t",
            "--checkpoint.export_dtype=FLOAT16",
        ),
    )
    assert repr((made.training.steps, made.training.seq_len, made.training.dtype)) == "(1000, 64, 'bfloat16')"
    assert (made.dump_folder, made.dataloader.dataset_path) == ("/home/me/o", "/data/t")
    assert made.checkpoint.export_dtype == "float16"


def test_groups_share_the_expanded_checkpoint_folder():
    tables = configured(f"job.dump_folder = '~/x'\n{ENABLED}group_size = 2").tables
    assert (tables["job"]["dump_folder"], tables["checkpoint"]["folder"]) == (
        "/home/me/x/replica_0",
        "/home/me/x/checkpoint",
    )


@pytest.mark.parametrize(("command", "status"), [("check", 2), ("run", 2), ("slurm", 0)])
def test_an_unset_variable_is_an_error_only_for_a_run_on_this_machine(command, status, capsys):
    Path("run.toml").write_text(f"job.dump_folder = '$DATA/x'\n{ENABLED}[launch]\nreplicas = 2")
    assert main([command, "run.toml"]) == status
    assert "DATA is not set" in capsys.readouterr().err


def test_a_key_of_torchtitan_0_1_points_at_its_successor():
    with pytest.raises(ConfigError, match=r"did you mean checkpoint\.enable\?"):
        configured("checkpoint.enable_checkpoint = true")
