"""The commands of docs/quickstart.md and docs/torchtitan.md, as they are written there."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ROOT

from torchft_plus.cli import main
from torchft_plus.titan import versions

QUICKSTART, TITAN = ((ROOT / "docs" / name).read_text() for name in ("quickstart.md", "torchtitan.md"))


def blocks(page, language):
    return re.findall(f"```{language}\n(.*?)```", page, re.DOTALL)


@pytest.fixture(autouse=True)
def first(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(re.search(r"^torchft-plus (examples .*)", QUICKSTART, re.MULTILINE)[1].split()) == 0
    monkeypatch.chdir("first")
    capsys.readouterr()


def test_check_prints_what_the_quickstart_shows(capsys):
    shown = re.findall(r"^\$ torchft-plus (check .*)\n([^$`]*)", QUICKSTART, re.MULTILINE)
    assert len(shown) == 2
    for command, output in shown:
        main(command.split())
        assert "".join(capsys.readouterr()) == output


def run_block(page):
    """Run the page's commands that create the assets and train, and return the run's summary."""
    (block,) = (one for one in blocks(page, "bash") if "titan.assets" in one)
    programs = {"python": [sys.executable], "torchft-plus": [sys.executable, "-m", "torchft_plus"]}
    environment = os.environ | {"PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
    for program, *arguments in (shlex.split(line, comments=True) for line in block.splitlines()):
        ended = subprocess.run(
            [*programs[program], *arguments], env=environment, capture_output=True, text=True, timeout=400
        )
        assert ended.returncode == 0, ended.stdout[-3000:] + ended.stderr[-3000:]
    (summary,) = Path("outputs").rglob("summary.json")
    return json.loads(summary.read_text())


@pytest.mark.titan
@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_quickstart_trains_with_torchtitan():
    summary = run_block(QUICKSTART)
    assert (summary["steps"], [failure["healed"] for failure in summary["failures"]]) == (40, [True])


if versions.numbers(versions.installed("torchtitan") or "0.0") >= (0, 4):

    @pytest.mark.titan
    @pytest.mark.e2e
    @pytest.mark.long
    @pytest.mark.timeout(600)
    def test_the_documented_recipe_trains():
        Path("my_recipes.py").write_text(blocks(TITAN, "python")[0])
        Path("my_run.toml").write_text(blocks(TITAN, "toml")[0])
        assert run_block(TITAN)["steps"] == 10
