"""Another module named ``lighthouse`` gives an error that names it and the fix."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import LighthouseProcess

ROOT = Path(__file__).parents[2]
ENVIRONMENT = os.environ | {"PYTHONPATH": str(ROOT)}


def python(*words, folder, environment=ENVIRONMENT):
    command = [sys.executable, *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=100)


@pytest.mark.parametrize("file", ["lighthouse.py", "lighthouse/__init__.py"])
@pytest.mark.parametrize("source", ["", "__version__ = '0.1'", "from torchft_plus import Manager"])
def test_a_clashing_module_is_named_in_the_error(file, source, tmp_path):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).write_text(source)
    last_line = python("-c", "import torchft_plus", folder=tmp_path).stderr.splitlines()[-1]
    assert f"leads to {tmp_path / file}" in last_line and "rename it" in last_line


def test_the_remains_of_an_uninstalled_package_are_explained(tmp_path):
    (tmp_path / "torchft_plus").symlink_to(ROOT / "torchft_plus")
    (tmp_path / "lighthouse/common").mkdir(parents=True)
    ended = python("-S", "-c", "import torchft_plus", folder=tmp_path, environment={})
    assert "missing or incomplete" in ended.stderr and "--force-reinstall" in ended.stderr


def test_the_launcher_does_not_run_the_users_module_as_its_lighthouse(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("lighthouse.py").write_text("raise SystemExit('a script of the user')")
    Path("run.toml").write_text("[launch]\ncommand = ['true']")
    command = LighthouseProcess(RunFile.load(Path("run.toml")), tmp_path, {}).command()
    assert "--store" in python(*command[1:], "--help", folder=tmp_path).stdout
