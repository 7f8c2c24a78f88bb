"""The token that one user's processes share if none is given."""

from __future__ import annotations

import os
import pwd
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from run_security import TOKEN

from lighthouse.calls import LighthouseRefused, fetch_status
from lighthouse.common.security import Security, SecurityError
from lighthouse.server.threaded import LighthouseServer


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The token's file, for a user who has none yet."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    return tmp_path / "home/.local/state/torchft_plus/token"


def test_the_first_process_makes_a_private_file_unless_a_token_is_given(file: Path) -> None:
    assert Security.resolve({"TORCHFT_PLUS_TOKEN": TOKEN}).token == TOKEN and not file.exists()
    umask = os.umask(0)
    try:
        token = Security.resolve({}).token
    finally:
        os.umask(umask)
    assert token == file.read_text().strip() == Security.resolve({}).token
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file, file.parent)] == [0o600, 0o700]
    file.unlink()
    assert Security.resolve({}).token != token


def test_processes_that_start_at_once_get_one_token(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    all_have_written = threading.Barrier(4)
    monkeypatch.setattr(os, "fsync", lambda _: all_have_written.wait(60))
    with ThreadPoolExecutor(4) as pool:
        tokens = {security.token for security in pool.map(Security.resolve, [{}] * 4)}
    assert tokens == {file.read_text().strip()}
    assert os.listdir(file.parent) == ["token"]


@pytest.mark.parametrize("mode", [0o640, 0o602])
def test_processes_agree_on_a_new_token_if_others_had_access(mode: int, file: Path) -> None:
    exposed = Security.resolve({}).token
    file.chmod(mode)
    with ThreadPoolExecutor(8) as pool:
        (token,) = {security.token for security in pool.map(Security.resolve, [{}] * 8)}
    assert token == file.read_text().strip() != exposed
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


@pytest.mark.parametrize("fault", ["link", "pipe"])
def test_only_a_plain_file_is_used(fault: str, file: Path, tmp_path: Path) -> None:
    earlier = Security.resolve({}).token
    elsewhere = file.rename(file.with_name("elsewhere"))
    if fault == "link":
        file.symlink_to(elsewhere)
    else:
        os.mkfifo(file, 0o600)
    token = Security.resolve({}).token
    (stored,) = (tmp_path / "tmp").iterdir()
    assert token == stored.read_text().strip() != earlier


def test_the_file_of_another_user_is_neither_used_nor_changed(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = Security.resolve({}).token
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)  # No new file is this user's either.
    with pytest.raises(SecurityError, match=f"not a file of this user: '{file}'"):
        Security.resolve({})
    assert file.read_text().strip() == theirs


def test_an_empty_file_does_not_turn_the_token_off(file: Path) -> None:
    Security.resolve({})
    file.write_text("")
    with pytest.raises(SecurityError, match="remove it"):
        Security.resolve({})


@pytest.mark.parametrize("home", ["none", "unwritable", "open to all"])
def test_without_a_usable_home_it_is_among_the_temporary_files(
    home: str, file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def open_fstat(descriptor: int, fstat=os.fstat) -> os.stat_result:
        mode, *rest = fstat(descriptor)
        is_in_home = os.readlink(f"/proc/self/fd/{descriptor}").startswith(str(file.parent))
        return os.stat_result((mode | 0o777 * is_in_home, *rest))

    if home == "none":
        monkeypatch.delenv("HOME")
        monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    elif home == "unwritable":
        (tmp_path / "home").touch()
    else:
        monkeypatch.setattr(os, "fstat", open_fstat)
    token = Security.resolve({}).token
    (stored,) = (tmp_path / "tmp").iterdir()
    assert token == stored.read_text().strip() == Security.resolve({}).token
    assert stat.S_IMODE(stored.stat().st_mode) == 0o600 and not file.exists()


def test_with_nowhere_to_store_it_only_an_insecure_lighthouse_starts(file: Path, tmp_path: Path) -> None:
    (tmp_path / "home").touch()
    (tmp_path / "tmp").rmdir()
    (tmp_path / "tmp").touch()
    with pytest.raises(SecurityError, match=r"XDG_STATE_HOME.*TORCHFT_PLUS_TOKEN"):
        LighthouseServer()
    with LighthouseServer(insecure=True) as server:
        assert fetch_status(server.address(), security=Security()).jobs == []


def test_a_host_with_another_home_is_told_the_fix(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LighthouseServer() as server:
        assert server.address().startswith("http://127.0.0.1:")
        monkeypatch.setenv("HOME", str(tmp_path / "another"))
        with pytest.raises(LighthouseRefused, match=r"TORCHFT_PLUS_TOKEN_FILE.*share a home"):
            fetch_status(server.address())
        monkeypatch.setenv("TORCHFT_PLUS_TOKEN_FILE", str(file))
        assert fetch_status(server.address()).jobs == []
