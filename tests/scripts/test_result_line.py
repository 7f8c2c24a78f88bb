"""The last line of ``scripts/test`` is true about the source that was tested."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts/result.sh"
COMMIT = "git -c user.name=test -c user.email=test@localhost commit -q --allow-empty -m change"


@pytest.fixture
def shell(tmp_path):
    def run(commands):
        command = ["bash", "-euc", f'source "$0"; {commands}', SCRIPT]
        variables = os.environ | {"TEST_SEED": "7", "GIT_CONFIG_GLOBAL": os.devnull}
        return subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=60
        )

    assert run(f"git init -q; {COMMIT}").returncode == 0
    return run


@pytest.mark.parametrize(
    ("before", "during", "expected", "status"),
    [
        (":", ":", ", seed 7: passed", 0),
        (":", "false", ", seed 7: FAILED", 1),
        (":", "kill $$", ", seed 7: FAILED", -15),
        ("touch new", ":", " with uncommitted changes, seed 7: passed", 0),
        (":", "touch new", " (changed during the run), seed 7: passed", 0),
        (":", COMMIT, " (changed during the run), seed 7: passed", 0),
    ],
    ids=["passed", "failed", "stopped", "edited-before", "edited-meanwhile", "committed-meanwhile"],
)
def test_it_names_the_commit_the_seed_and_the_result(before, during, expected, status, shell):
    commit = shell("git rev-parse HEAD").stdout[:12]
    ended = shell(f"{before}; report_at_exit --long; {during}; all_passed")
    assert ended.stdout.startswith(f"scripts/test --long: commit {commit}{expected} after ")
    assert ended.returncode == status
