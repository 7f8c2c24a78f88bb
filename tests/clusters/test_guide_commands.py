"""The manual's commands work with its run files. Each shell block of the cluster guides is run by a test, or cannot be."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

import guide_commands
import pytest
from guide_commands import ROOT
from guide_shell import CLUSTERS, HOSTS, SLURM
from kube.terminal import GUIDE as KUBERNETES

from lighthouse.common.command_line import UsageError
from torchft_plus.cli import _commands, main
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.tools.commands.run_arguments import read_run_arguments

README = "README.md"
_GUIDE = "test_slurm.py::test_the_guides_commands_rehearse_stop_and_resume_torchtitan"
_KUBECTL = (
    "test_kubernetes_pods.py::test_torchtitan_ends_with_the_stock_jobs_weights_after_a_drain_and_a_dead_node"
)
_HELM = "test_kubernetes_pods.py::test_a_restricted_helm_release_loses_no_step_when_each_pod_and_then_all_are_deleted"
RUN_BY = {
    (README, "Train with TorchTitan"): _GUIDE,
    (CLUSTERS, "Describe the job"): _GUIDE,
    (SLURM, "Submit a run"): _GUIDE,
    (SLURM, "Follow the rehearsal"): _GUIDE,
    (SLURM, "Monitor the run"): _GUIDE,
    (SLURM, "Stop and resume"): _GUIDE,
    (SLURM, "The time limit"): (
        "test_slurm_events.py::test_one_job_survives_a_lost_agents_step_and_its_live_first_node_set_down"
    ),
    (
        SLURM,
        "Two jobs",
    ): "test_slurm_events.py::test_two_jobs_save_and_end_although_the_launchers_job_is_gone",
    (SLURM, "Use an existing allocation"): "test_slurm.py::test_the_launcher_runs_in_an_allocation",
    (HOSTS, "ssh"): (
        "test_other_backends.py::test_the_ssh_backend_restarts_agents_and_scales_only_to_the_hosts_that_answer"
    ),
    (
        HOSTS,
        "Monarch",
    ): "test_monarch.py::test_a_new_job_may_have_the_old_node_and_the_last_cancelled_job_saves",
    (
        HOSTS,
        "SkyPilot",
    ): "test_skypilot.py::test_sky_jobs_launch_recovers_a_lost_task_while_the_other_group_trains",
    (HOSTS, "Monarch on Kubernetes"): (
        "test_monarch_kubernetes.py::"
        "test_torchtitan_under_monarch_ends_with_the_stock_jobs_weights_after_a_deleted_pod_and_a_dead_node"
    ),
    (HOSTS, "Start the agents yourself"): (
        "test_other_backends.py::test_a_successor_keeps_a_drain_and_the_ranks_find_its_lighthouse"
    ),
    (KUBERNETES, "Start a run"): _KUBECTL,
    (KUBERNETES, "With Helm"): _HELM,
    (KUBERNETES, "Watch the run"): _KUBECTL,
    (KUBERNETES, "Drain a node"): _KUBECTL,
    (
        KUBERNETES,
        "Run in a queue",
    ): "test_kubernetes_changes.py::test_the_guides_commands_for_a_queue_submit_only_the_hosts",
    (KUBERNETES, "End a run"): _HELM,
    (
        KUBERNETES,
        "Remove it",
    ): "test_kubernetes_pods.py::test_torchtitan_loses_no_step_to_a_preemption_and_the_deletion_of_its_job",
}
"""These tests unpack all commands under their heading, so they run a new one or fail."""
CANNOT_RUN = {
    (SLURM, "Containers", "docker build"): "It downloads AMD's image, and needs Docker and enroot.",
    (SLURM, "Containers", "srun --container-image"): "It needs that image, and SLURM's plugin pyxis.",
    (SLURM, "Containers", "apptainer build"): "It downloads AMD's image, and needs Apptainer.",
    (KUBERNETES, "Prepare the data and the image", "docker build"): "It needs Docker and a registry.",
}
"""Each key ends with the block's first words."""


def test_each_shell_block_is_run_or_has_a_reason() -> None:
    found = [
        (page, one)
        for page in (CLUSTERS, SLURM, HOSTS, KUBERNETES)
        for one in guide_commands.shell_blocks(page)
    ]
    found += [(README, one) for one in guide_commands.shell_blocks(README) if "TorchTitan" in one.heading]
    used = set()
    for page, block in found:
        keys = [
            key for key in CANNOT_RUN if key[:2] == (page, block.heading) and block.text.startswith(key[2])
        ]
        if block.language == "bash" and (page, block.heading) in RUN_BY:
            keys.append((page, block.heading))
        assert len(keys) == 1, (
            f"{page}: run this block in a test, or say why that is impossible:\n{block.text}"
        )
        used.update(keys)
    assert used == RUN_BY.keys() | CANNOT_RUN.keys()


@pytest.mark.parametrize(("page", "heading"), RUN_BY)
def test_the_named_test_reads_its_commands(page: str, heading: str) -> None:
    file, name = RUN_BY[page, heading].split("::")
    module = ast.parse(Path(__file__).with_name(file).read_text())
    [test] = (node for node in module.body if isinstance(node, ast.FunctionDef) and node.name == name)
    if page == KUBERNETES:
        # Its runs share the steps, which are the functions named "..._as_printed".
        source = ast.unparse(test)
        shared = ast.parse(Path(__file__).with_name("pod_run.py").read_text())
        for node in (*module.body, *ast.walk(shared)):
            is_step = isinstance(node, ast.FunctionDef) and node.name.endswith("_as_printed")
            if is_step and f"{node.name}(" in ast.unparse(test):
                source += ast.unparse(node)
        assert f"commands(GUIDE, {heading!r})" in source or f"blocks(GUIDE, {heading!r})" in source
        return
    constant = {README: repr(README), CLUSTERS: "CLUSTERS", SLURM: "SLURM", HOSTS: "HOSTS"}[page]
    assert f"commands({constant}, {heading!r})" in ast.unparse(test)


def test_a_loop_and_a_continued_line_are_one_command_each() -> None:
    printed = ["a=1    # one", "for b in 1 2; do\n    c \\\n        $b &\ndone", "d \\\n    e"]
    assert guide_commands.split("# A remark.\n" + "\n\n".join(printed)) == printed


RUN_FILES = sorted(str(file.relative_to(ROOT)) for file in ROOT.glob("configs/**/*.toml"))
PAGES = [
    README,
    "configs/README.md",
    *sorted(str(file.relative_to(ROOT)) for file in ROOT.glob("docs/**/*.md")),
]
TITAN = "docs/torchtitan.md"
WITH_OWN_FILE = (README, TITAN, CLUSTERS)
"""These pages print a whole ``my_run.toml``. All others use that of the last."""
WITHOUT_HOSTS = ("check", "slurm", "kubernetes", "skypilot")


def is_titans(file: str) -> bool:
    return RunFile.load(Path(file)).launch.front_end is TORCHTITAN


def enter_project(page: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a folder with the files that a reader of ``page`` has."""
    source = page if page in WITH_OWN_FILE else CLUSTERS
    text = next(one.text for one in guide_commands.all_blocks(source) if one.text.startswith("run = "))
    (folder / "my_run.toml").write_text(text)
    (folder / "my_recipes.py").write_text(guide_commands.blocks(TITAN, "Run a recipe", "python")[0])
    (folder / "sky.yaml").write_text(guide_commands.blocks(HOSTS, "SkyPilot", "yaml")[0])
    for name in ("configs", "docs"):
        if not (folder / name).exists():
            (folder / name).symlink_to(ROOT / name)
    monkeypatch.chdir(folder)


def titan_settings(arguments: list[str]) -> object:
    version = versions.check_installed()
    config = complete(read(arguments, {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1"}), version)
    return load_adapter(version).settings(config)


def try_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    """Run a command that needs no hosts. Take any other as far as its settings, and those of TorchTitan."""
    from torchft_plus.titan import export

    program, *rest = (word.lower() if word in ("IMAGE", "CLAIM") else word for word in words)
    if program == "torchft_plus.titan":
        titan_settings(rest)
    elif program == "torchft_plus.titan.export":
        export.stock_settings(rest[2:])
    elif program != "torchft-plus" or rest == ["--version"] or "FILE" in rest:
        return
    elif rest[0] in WITHOUT_HOSTS:
        if rest[0] == "kubernetes" and "my_run.toml" in rest:
            rest.append("--dump_folder=/data/my-run")  # The guide asks for this change.
        capsys.readouterr()
        if main(rest) != 0:
            raise UsageError(capsys.readouterr().err)
    elif (parser := _commands()[rest[0]].parser()).get_default("overrides") is None:
        parser.read([word.replace("RUN_FOLDER", "outputs/run") for word in rest[1:]])
    else:
        options = read_run_arguments(parser, rest[1:])
        if RunFile.load(options.file, options.overrides).launch.front_end is TORCHTITAN:
            titan_settings(["--job.config_file", str(options.file), *options.overrides])


if versions.numbers(versions.installed("torchtitan") or "0.0") >= (0, 4):

    @pytest.fixture
    def project(tmp_path, monkeypatch):
        from torchft_plus.titan import assets

        assets.make(tmp_path / "outputs/assets", count=50)
        monkeypatch.syspath_prepend(tmp_path)
        yield tmp_path
        sys.modules.pop("my_recipes", None)

    @pytest.mark.titan
    @pytest.mark.slow
    @pytest.mark.timeout(600)  # It runs beside the clusters and the type check.
    def test_each_printed_command_accepts_the_manuals_run_file(project, monkeypatch, capsys):
        monkeypatch.setenv("HF_TOKEN", "a secret")  # The line before one command exports it.
        refused = []
        tried = set()
        for page in (*PAGES, *RUN_FILES):
            enter_project(page, project, monkeypatch)
            for words in guide_commands.own_commands(page):
                if (call := (Path("my_run.toml").read_text(), *words)) in tried:
                    continue
                tried.add(call)
                try:
                    try_command(words, capsys)
                except (ConfigError, UsageError) as error:
                    refused.append(f"{page}: {' '.join(words)}: {error}")
        (mistake,) = (line for line in refused if "--launch.replica 4" in line)  # The page shows this error.
        assert refused == [mistake], "\n".join(refused)
        names = {word for call in tried for word in call[1:3]}
        assert names >= {*WITHOUT_HOSTS, "run", "stop", "torchft_plus.titan", "torchft_plus.titan.export"}

    @pytest.mark.titan
    @pytest.mark.slow
    def test_the_export_accepts_each_run_file_of_torchtitan(project, monkeypatch):
        from torchft_plus.titan import export

        enter_project(README, project, monkeypatch)
        files = [(README, file) for file in RUN_FILES if is_titans(file)]
        assert files
        for page, file in (*files, *((page, "my_run.toml") for page in WITH_OWN_FILE)):
            enter_project(page, project, monkeypatch)
            settings = export.stock_settings(["--job.config_file", file])
            assert settings.training.steps == titan_settings(["--job.config_file", file]).training.steps
