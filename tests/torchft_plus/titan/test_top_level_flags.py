"""Top-level keys and TorchTitan's own flags on the command line, for recipes and for TOML tables."""

import importlib.util
from pathlib import Path

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from torchft_plus.cli import main
from torchft_plus.core.launch.host.rank_environment import rank_command
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.tools.commands.run_arguments import read_run_arguments
from torchft_plus.tools.commands.running import COMMANDS
from torchft_plus.tools.runs.run import load_for_launch

pytestmark = pytest.mark.titan
VERSION = versions.check_installed()
needs_recipes = pytest.mark.torchtitan("0.3", "0.4", "0.5")
needs_0_4 = pytest.mark.torchtitan("0.4", "0.5")
FILES = ["tables.toml", pytest.param("recipe.toml", marks=needs_recipes)]
OURS = "[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\n"
SAVES = "checkpoint.enable = true\ncheckpoint.interval = 7\n"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIALS", "/trials")
    Path("tables.toml").write_text(f"job.dump_folder = 'first'\n{SAVES}{OURS}")
    Path("recipe.toml").write_text(f"run = 'llama3:llama3_debugmodel'\ndump_folder = 'first'\n{SAVES}{OURS}")
    Path("script.toml").write_text(f"{OURS}command = ['python', 'train.py']")


def in_a_rank(line):
    """Return the plugin's and TorchTitan's config for the words after ``torchft-plus run``, as an agent passes them on."""
    options = read_run_arguments(COMMANDS["run"].parser(), line.split())
    words = [
        "--host=h",
        "--launcher=a:1",
        "--folder=f",
        *load_for_launch(options.file, options.overrides).arguments,
    ]
    options = read_run_arguments(COMMANDS["agent"].parser(), [str(options.file), *words])
    arguments = rank_command(load_for_launch(options.file, options.overrides))[3:]
    environment = {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", "REPLICA_ID": "1", "TRIALS": "/trials"}
    config = complete(read(arguments, environment), VERSION)
    return config, load_adapter(VERSION).settings(config)


def checkpoints_of(made):
    if VERSION >= (0, 4):
        return made.checkpointer
    return made.checkpoint if made.checkpoint.enable else None


@pytest.mark.parametrize("file", FILES)
def test_the_folder_and_the_step_to_resume_from_can_be_set(file):
    for flag in ("--dump_folder ", "--dump-folder=", "--output-dir ", "--output_dir="):
        config, made = in_a_rank(f"{flag}$TRIALS/second {file} --resume-step 14")
        assert config.dump_folder == "/trials/second"
        assert getattr(made, "job", made).dump_folder == "/trials/second/replica_1"
        assert checkpoints_of(made).load_step == 14
    assert in_a_rank(f"{file} --hf_assets_path other")[0].tables["model"]["hf_assets_path"] == "other"


@pytest.mark.parametrize("file", FILES)
def test_the_checkpointer_can_be_removed_and_the_last_flag_counts(file):
    for flags in ("--checkpointer=false", "--checkpoint.enable --checkpointer False"):
        config, made = in_a_rank(f"{file} {flags}")
        assert checkpoints_of(made) is None and not config.saves_unfinished
    again = (
        "--checkpointer.interval 5" if file == "recipe.toml" and VERSION >= (0, 4) else "--checkpoint.enable"
    )
    assert checkpoints_of(in_a_rank(f"{file} --checkpointer=false {again}")[1]) is not None


@needs_0_4
def test_a_flag_adds_a_checkpointer_and_keeps_the_files_keys():
    Path("none.toml").write_text(f"run = 'llama3:llama3_debugmodel'\ncheckpointer = false\n{OURS}")
    assert in_a_rank("none.toml --checkpointer.interval 5")[1].checkpointer.interval == 5
    assert in_a_rank("none.toml --checkpointer")[0].saves_unfinished
    assert in_a_rank("none.toml --checkpointer=true --checkpointer.interval 5")[1].checkpointer.interval == 5
    assert in_a_rank("none.toml --checkpointer.interval 5 --checkpointer")[1].checkpointer.interval == 5


@needs_recipes
def test_a_flag_names_another_recipe():
    Path("other.toml").write_text(f"run = 'no_such:recipe'\n{OURS}")
    assert in_a_rank("other.toml --run llama3:llama3_debugmodel")[0].function == "llama3:llama3_debugmodel"


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("recipe.toml --dump-foldr x", "did you mean --dump-folder?"),
        ("recipe.toml --replica 3", "did you mean --replicas?"),
        ("recipe.toml --job-id a", "did you mean --fault_tolerance.job_id?"),
        ("recipe.toml --launch 3", "'--launch' is not understood"),
        ("recipe.toml --run", "--run needs a value"),
        pytest.param("recipe.toml --colour red", "colour is not a field", marks=needs_0_4),
        ("tables.toml --colour red", "'--colour' is not understood"),
        ("tables.toml --validator false", "without a recipe"),
        ("tables.toml --dump_folder", "needs a value"),
        ("tables.toml --checkpointer=false --resume-step 3", "--resume-step needs"),
        ("script.toml --dump_folder x", "'--dump-folder' is not understood"),
        ("--replicas 2 --output-dir x train.py", "a program's own flags after its name"),
    ],
)
def test_a_wrong_flag_is_named(line, sentence, capsys):
    assert main(["check", *line.split()]) == 2
    assert sentence in capsys.readouterr().err
