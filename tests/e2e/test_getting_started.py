"""The commands of the README, docs/quickstart.md and docs/torchtitan.md, as they are written there."""

import json
import os
import re
import shlex
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from cluster import ROOT
from support import forks

from torchft_plus.cli import main
from torchft_plus.titan import versions

QUICKSTART, TITAN = ((ROOT / "docs" / name).read_text() for name in ("quickstart.md", "torchtitan.md"))
MAKE_ASSETS = re.search(r"^python .*titan.assets.*", QUICKSTART, re.MULTILINE)[0]


def blocks(page, language):
    return re.findall(f"```{language}\n(.*?)```", page, re.DOTALL)


@pytest.fixture(autouse=True)
def first(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(re.search(r"^torchft-plus (examples \S+)", QUICKSTART, re.MULTILINE)[1].split()) == 0
    monkeypatch.chdir("first")
    capsys.readouterr()


@pytest.mark.titan
@pytest.mark.slow
def test_check_prints_what_the_quickstart_shows(capsys):
    run_line(MAKE_ASSETS, is_cold=True)
    shown = re.findall(r"^\$ torchft-plus (check .*)\n([^$`]*)", QUICKSTART, re.MULTILINE)
    assert len(shown) == 2
    for command, output in shown:
        main(command.split())
        assert "".join(capsys.readouterr()) == output


def run_line(line, is_cold=False):
    launcher = ["-m", "torchft_plus"] if is_cold else [forks.LAUNCHER]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1"} | forks.KEEP_FREED_MEMORY
    program, *arguments = shlex.split(line, comments=True)
    command = [sys.executable, *{"python": [], "torchft-plus": launcher}[program], *arguments]
    run = subprocess.run if is_cold else partial(forks.run, preload=forks.TITAN)
    ended = run(command, cwd=Path.cwd(), env=environment, capture_output=True, text=True, timeout=400)
    assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]


def train(lines, is_cold=False):
    """Run the commands, of which one trains, and return that run's summary."""
    for line in lines:
        run_line(line, is_cold)
    (summary,) = Path("outputs").rglob("summary.json")
    return json.loads(summary.read_text())


@pytest.mark.titan
@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_quickstart_trains_with_torchtitan():
    summary = train(
        [MAKE_ASSETS, *re.findall(r"^\$ (torchft-plus (?:run|report) .*)", QUICKSTART, re.MULTILINE)],
        is_cold=True,
    )
    assert (summary["steps"], [failure["healed"] for failure in summary["failures"]]) == (40, [True])


if versions.numbers(versions.installed("torchtitan") or "0.0") >= (0, 4):

    @pytest.mark.titan
    @pytest.mark.e2e
    @pytest.mark.long
    @pytest.mark.timeout(600)
    def test_the_documented_recipe_trains():
        Path("my_recipes.py").write_text(blocks(TITAN, "python")[0])
        Path("my_run.toml").write_text(blocks(TITAN, "toml")[0])
        (block,) = (one for one in blocks(TITAN, "bash") if "titan.assets" in one)
        assert train(block.splitlines())["steps"] == 10

    @pytest.mark.titan
    @pytest.mark.slow
    def test_the_run_file_for_gpus_keeps_the_speed_that_is_shown(capsys):
        Path("assets/hf/Llama-3.1-8B").mkdir(parents=True)
        command, *shown = blocks(TITAN, "console")[0].splitlines()
        assert main(command.split()[2:]) == 0
        assert set(shown) - {"..."} <= set(capsys.readouterr().out.splitlines())

    @pytest.mark.titan
    @pytest.mark.slow
    def test_the_run_file_of_the_readme_passes_check_and_renders(capsys):
        readme = (ROOT / "README.md").read_text()
        Path("my_run.toml").write_text(blocks(readme, "toml")[0])
        Path("assets/hf/Llama-3.1-8B").mkdir(parents=True)
        rehearsal, run = re.findall(
            r"^(?:trial=\$\()?torchft-plus (slurm .*) \| sbatch", readme, re.MULTILINE
        )
        for command in ("check my_run.toml", rehearsal, run):
            assert main(command.split()) == 0, capsys.readouterr().err
        speed = re.search(r"keeps about (0\.\d+) of its speed", readme)
        assert float(speed[1]) >= 0.8 and speed[0] in capsys.readouterr().out
