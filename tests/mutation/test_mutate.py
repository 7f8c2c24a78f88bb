"""scripts/mutate finds what tests miss, and the tests of its targets miss only what is listed."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
TARGETS = tomllib.loads((ROOT / "tests/mutation/targets.toml").read_text())
PROJECT = {
    "tank.py": """
LIMIT = 3
def drain(amount, notes):
    notes.clear()
    while amount != LIMIT:
        amount = LIMIT
    return amount
""",
    "test_tank.py": "from tank import drain\ndef test_drain(tmp_path): assert drain(5, []) == 3",
    "tests/mutation/targets.toml": "tank = {files = ['tank.py'], tests = ['test_tank.py']}",
    "tests/mutation/survivors/tank.txt": "",
    "conftest.py": "import gc\ndef pytest_collection_finish(): gc.freeze()",
}


def _mutate(root: Path, *arguments: str) -> tuple[int, str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "scripts"), "PYTHONHASHSEED": "0"}
    command = [sys.executable, "-m", "mutation", *arguments]
    done = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, timeout=3600)
    return done.returncode, done.stdout + done.stderr


@pytest.mark.long
def test_an_untested_effect_fails_the_run_until_it_is_listed(tmp_path: Path) -> None:
    (tmp_path / "tests/mutation/survivors").mkdir(parents=True)
    for name, text in PROJECT.items():
        (tmp_path / name).write_text(text)
    survivor = "tank.py:drain: `notes.clear()` -> `pass`"
    status, output = _mutate(tmp_path, "tank")
    assert status == 1 and survivor in output and "5 mutants, 1 survive" in output, output

    (tmp_path / "tests/mutation/survivors/tank.txt").write_text(f"{survivor}\n    Nobody reads them.\n")
    assert _mutate(tmp_path, "tank", "--survivors")[0] == 0

    (tmp_path / "test_tank.py").write_text("def test_broken(): assert False")
    status, output = _mutate(tmp_path, "tank")
    assert status == 1 and "test_broken fails without a mutant" in output, output


def test_every_target_names_files_and_tests_that_exist():
    for target in TARGETS.values():
        for pattern in (*target["files"], *(word for word in target["tests"] if word.startswith("tests/"))):
            assert any(ROOT.glob(pattern.partition("::")[0])), pattern
