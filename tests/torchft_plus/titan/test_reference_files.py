"""The two reference experiments, as recipes and as tables, with the command in each file's header."""

import dataclasses
import functools
import importlib.util
import inspect
import re
import shlex
import subprocess

import pytest
import yaml

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

from titan_runs import ROOT

from torchft_plus.cli import main
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.faults.chaos import ChaosSchedule
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read

pytestmark = pytest.mark.titan
SLURM, KUBERNETES = "configs/reference_mi300_slurm.toml", "configs/reference_mi355_kubernetes.toml"
RECIPES = {file: file.replace("configs/", "configs/recipes/") for file in (SLURM, KUBERNETES)}
HAS_RECIPES = versions.check_installed() >= (0, 4)


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    monkeypatch.chdir(tmp_path)


def both_forms(file):
    """Return a file with tables and, if the installed torchtitan has its recipe, the file that names that."""
    return [file, RECIPES[file]] if HAS_RECIPES else [file]


def render(file, capsys):
    text = (ROOT / file).read_text().replace("\\\n#", "")
    words = shlex.split(re.search(r"^# +torchft-plus (.*) \|", text, re.MULTILINE)[1])
    page = (ROOT / "docs/fault-injection.md").read_text().replace("\\\n", "")
    assert " ".join(RECIPES.get(word, word) for word in words) in " ".join(page.split())
    assert main([word.lower() if word.isupper() else word for word in words]) == 0, capsys.readouterr().err
    return capsys.readouterr().out


@pytest.mark.parametrize(("file", "nodes"), [(SLURM, 16), (KUBERNETES, 32)])
def test_the_file_has_the_reference_experiments_layout_and_faults(file, nodes):
    run = RunFile.load(ROOT / file)
    table = run.fault_tolerance
    assert (run.launch.host_count, run.gpus_per_host) == (nodes, 8)
    assert table.process_group == ("rccl" if file == KUBERNETES else "auto")
    assert (table.windows.semi_sync_method, table.steps_per_commit, run.warnings) == ("diloco", 20, ())
    schedule = ChaosSchedule(run.chaos, 0.0)
    victims = {"fail_communicator": {}, "kill": {}}
    for now_s in range(3_601):
        for fault in schedule.tick(now_s, run.replica_ids):
            victims[fault.action].setdefault(now_s, set()).add(fault.replica_id)
    assert list(victims["fail_communicator"]) == list(range(180, 3_601, 180))
    assert len(set.union(*victims["fail_communicator"].values())) > 1
    assert list(victims["kill"]) == list(range(300, 3_601, 300))
    assert [len(groups) for groups in victims["kill"].values()] == [1, 3, 2, 4, 1, 6, 1, 4, 2, 3, 1, 8]
    assert nodes - 8 >= table.min_replica_size, "the survivors train on"


@pytest.mark.parametrize("file", [SLURM, KUBERNETES])
def test_check_only_warns_about_the_tokenizer_unless_files_are_required(file, capsys):
    assert main(["check", file]) == 0
    (warning,) = (line for line in capsys.readouterr().err.splitlines() if "is newer than" not in line)
    assert "warning" in warning and "Llama-3.1-8B" in warning
    assert main(["check", file, "--require-files"]) == 2
    assert main(["check", file, "--require-files", "--model.hf_assets_path", "."]) == 0


@pytest.mark.slow
def test_the_slurm_file_renders(capsys):
    for file in both_forms(SLURM):
        script = render(file, capsys)
        subprocess.run(["bash", "-n"], input=script, text=True, check=True, timeout=60)
        assert "--nodes=16\n" in script and "--gpus-per-node=8" in script


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("name", ["h100", "mi300", "mi300_diloco"])
def test_the_llama_files_render_as_shipped(name, capsys):
    file = f"configs/llama3_8b_{name}.toml"
    assert main(["slurm", file]) == 0, capsys.readouterr().err
    script = capsys.readouterr().out
    assert "--nodes=16\n" in script and "--gpus-per-node=8" in script
    assert (
        main(
            ["kubernetes", file, "--image", "trainer", "--data-claim", "data", "--job.dump_folder=/data/run"]
        )
        == 0
    ), capsys.readouterr().err
    assert ("nvidia.com/gpu" if name == "h100" else "amd.com/gpu") in capsys.readouterr().out


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("name", ["h100", "mi300"])
def test_a_shipped_recipe_has_the_settings_of_the_file_with_tables(name, capsys):
    files = [f"configs/{folder}llama3_8b_{name}.toml" for folder in ("", "recipes/")]
    tables, recipe = (RunFile.load(ROOT / file) for file in files)
    assert (tables.fault_tolerance, tables.launch) == (recipe.fault_tolerance, recipe.launch)
    if (version := versions.check_installed()) < (0, 4):
        assert main(["check", files[1]]) == 2
        return
    made = []
    for file in files:
        assert main(["check", file]) == 0, capsys.readouterr().err
        assert "7 micro-batches instead of 6, and the run keeps about 0.86" in capsys.readouterr().out
        config = complete(read(["--job.config_file", file], {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"}), version)
        settings = load_adapter(version).settings(config)
        settings.checkpointer.folder = ""
        settings.optim.optimizer.optimizers[0].foreach = None  # Both are fused.
        made.append((settings.training, settings.optim, settings.checkpointer, settings.debug))
    assert made[0] == made[1]


def leaves(config, path=""):
    """Yield the dotted name and the value of each field of one of torchtitan's configs, and each nested class."""
    if dataclasses.is_dataclass(config) and not isinstance(config, type):
        yield path, repr(type(config))
        parts = {field.name: getattr(config, field.name, None) for field in dataclasses.fields(config)}
    elif isinstance(config, functools.partial):
        parts = {"func": config.func, "args": config.args, "keywords": config.keywords}
    elif inspect.isfunction(config):  # Each config has its own closures.
        parts = {"code": config.__code__, **inspect.getclosurevars(config).nonlocals}
    elif config and isinstance(config, dict | list | tuple):
        parts = config if isinstance(config, dict) else dict(enumerate(config))
    else:
        yield path, config
        return
    for name, part in parts.items():
        yield from leaves(part, f"{path}.{name}".lstrip("."))


def titan_fields(file, *flags):
    version = versions.check_installed()
    arguments = ["--job.config_file", file, *flags]
    config = complete(read(arguments, {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"}), version)
    return dict(leaves(load_adapter(version).settings(config)))


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("file", [SLURM, KUBERNETES])
def test_a_reference_recipe_describes_the_job_of_the_file_with_tables(file, monkeypatch):
    tables, recipe = (RunFile.load(ROOT / name) for name in (file, RECIPES[file]))
    for table in ("fault_tolerance", "launch", "lighthouse", "security", "chaos", "warnings"):
        assert getattr(recipe, table) == getattr(tables, table)
    if not HAS_RECIPES:
        assert main(["check", RECIPES[file]]) == 2
        return
    load_adapter(versions.check_installed())
    # Without a GPU, the plugin would replace the attention and the compiled regions.
    monkeypatch.setattr("torch.accelerator.is_available", lambda: True)
    guide = (ROOT / "docs/torchtitan.md").read_text()
    local_data = re.search(r"`(--dataloader\S+) (assets/c4)`", guide).groups()
    for old_flags, new_flags in (((), ()), (("--training.dataset_path", "assets/c4"), local_data)):
        old = titan_fields(file, *old_flags)
        new = titan_fields(RECIPES[file], *new_flags)
        assert old.keys() == new.keys()
        assert {name: (old[name], new[name]) for name in old if old[name] != new[name]} == {
            "dataloader.max_num_documents": (None, 128),  # TOML cannot remove the recipe's limit.
            "optim.optimizer.optimizers.0.foreach": (False, None),  # Both are fused.
            "profiler.profile_freq": (10, 100),  # Neither profiles.
        }


@pytest.mark.slow
@pytest.mark.parametrize("file", both_forms(KUBERNETES))
def test_the_kubernetes_file_renders(file, capsys):
    job_sets = [one for one in yaml.safe_load_all(render(file, capsys)) if one["kind"] == "JobSet"]
    gpus = 0
    for jobs in (jobs for one in job_sets for jobs in one["spec"]["replicatedJobs"]):
        job = jobs["template"]["spec"]
        for container in job["template"]["spec"]["containers"]:
            limits = container.get("resources", {}).get("limits", {})
            gpus += jobs.get("replicas", 1) * job.get("parallelism", 1) * int(limits.get("amd.com/gpu", 0))
    assert gpus == 256
