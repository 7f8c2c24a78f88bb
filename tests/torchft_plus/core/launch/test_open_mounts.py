"""A run folder on a mount that shows every file with the mode 0777."""

import os

import pytest

from lighthouse.common.security import Security
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.tools.runs.run import make_folder, make_security


def test_the_folder_is_accepted_but_gets_no_token(tmp_path, monkeypatch):
    (folder := tmp_path / "run").mkdir()
    folder.chmod(0o777)
    (file := tmp_path / "run.toml").write_text(
        f'[launch]\nreplicas = 1\ncommand = ["true"]\nfolder = "{folder}"'
    )
    run = RunFile.load(file, [])
    with pytest.raises(ConfigError, match="written by every user"):
        make_folder(run)

    def open_fstat(descriptor, fstat=os.fstat):
        mode, *rest = fstat(descriptor)
        is_on_mount = os.readlink(f"/proc/self/fd/{descriptor}").startswith(str(folder))
        return os.stat_result((mode | 0o777 * is_on_mount, *rest))

    monkeypatch.setattr(os, "fstat", open_fstat)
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
