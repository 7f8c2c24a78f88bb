"""A run folder on a mount that shows every file with the mode 0777."""

import os
from pathlib import Path

import pytest

from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.backends import slurm, slurm_nodes
from torchft_plus.core.launch.backends.base import BackendContext
from torchft_plus.core.launch.updates import versions
from torchft_plus.tools.runs.run import make_folder, make_security


def ignore_modes(folder, monkeypatch):
    def open_fstat(descriptor, fstat=os.fstat):
        mode, *rest = fstat(descriptor)
        is_on_mount = os.readlink(f"/proc/self/fd/{descriptor}").startswith(str(folder))
        return os.stat_result((mode | 0o777 * is_on_mount, *rest))

    folder.chmod(0o777)
    monkeypatch.setattr(os, "fstat", open_fstat)


@pytest.fixture
def mount(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    (tmp_path / "run.toml").write_text('[launch]\nreplicas = 1\ncommand = ["python", "train.py"]')
    (folder := tmp_path / "run").mkdir()
    ignore_modes(folder, monkeypatch)
    return folder


def test_a_version_with_variables_is_refused(mount, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    with pytest.raises(ConfigError, match=r"would show the values of launch\.env to every user"):
        versions.create(mount / "versions", 1, RunFile.load(Path("run.toml"), ["--launch.env.KEY=secret"]))
    assert os.listdir(mount) == []
    versions.create(mount / "versions", 1, RunFile.load(Path("run.toml")))
    assert os.listdir(mount / "versions") == ["1"]


def test_orders_to_nodes_are_refused_if_they_would_hold_a_secret(mount, monkeypatch):
    (mount / "nodes").write_text("NodeName=n0 NodeAddr=127.0.0.1\n")
    environment = {slurm_nodes.FOLDER_VARIABLE: str(mount), "TORCHFT_PLUS_TOKEN": "x" * 32}

    def backend(*flags):
        return slurm.make(BackendContext(RunFile.load(Path("run.toml"), flags), mount, environment, False))

    with pytest.raises(ConfigError, match="export TORCHFT_PLUS_TOKEN before sbatch"):
        backend()
    monkeypatch.setenv("TORCHFT_PLUS_TOKEN", "x" * 32)
    with pytest.raises(ConfigError, match=r"would show the values of launch\.env to every user"):
        backend("--launch.env.KEY=secret")
    assert backend().hosts == ("n0",)


def test_the_folder_is_accepted_but_gets_no_token(tmp_path, monkeypatch):
    (folder := tmp_path / "run").mkdir()
    folder.chmod(0o777)
    (file := tmp_path / "run.toml").write_text(
        f'[launch]\nreplicas = 1\ncommand = ["true"]\nfolder = "{folder}"'
    )
    run = RunFile.load(file, [])
    with pytest.raises(ConfigError, match="written by every user"):
        make_folder(run)

    ignore_modes(folder, monkeypatch)
    assert make_security(run, make_folder(run), {}) == Security.resolve({})
    assert os.listdir(folder) == ["events"]
    with_agents = RunFile.load(file, ["--launch.backend=agents", "--launch.bind=127.0.0.1:1"])
    assert make_security(with_agents, tmp_path, {}) == Security.resolve({}), "as the agents find it"
    adopting = RunFile.load(
        file, ["--launch.backend=agents", "--launch.bind=127.0.0.1:1", "--launch.adopt=true"]
    )
    with pytest.raises(ConfigError, match="set TORCHFT_PLUS_TOKEN"):
        make_security(adopting, folder, {})
    assert make_security(with_agents, folder, {"TORCHFT_PLUS_TOKEN": "x" * 32}).token == "x" * 32
