"""What one user's processes share without being told: a folder for state, and a token that only this user can read."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import logging
import os
import secrets
import stat
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from lighthouse.common import ownership

logger = logging.getLogger(__name__)

_OF_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_MOST_BYTES = 1024
_LOCK_TRIES = 200
_LOCK_PAUSE_S = 0.05


class NoUserToken(ValueError):
    """The user's token cannot be stored."""


def state_folder() -> Path:
    """Return our part of the user's folder for state (XDG). Raises OSError if the user has none."""
    state = os.environ.get("XDG_STATE_HOME")
    try:
        folder = Path(state) if state else Path.home() / ".local" / "state"
    except RuntimeError as error:
        raise FileNotFoundError(errno.ENOENT, "this user has no home folder: set XDG_STATE_HOME") from error
    return folder / "torchft_plus"


def user_token() -> tuple[Path, str]:
    """Return the file with the user's token, and its text. The first process that asks creates it.

    It is in the ``state_folder``. In a container, the home may be missing, read-only or another user's, and then it is
    among the temporary files.

    Raises:
        NoUserToken: neither place can hold it.
    """
    places: list[Callable[[], Path]] = [
        lambda: state_folder() / "token",
        # ``tempfile`` would fall back to the working folder, which users copy and commit.
        lambda: Path(os.environ.get("TMPDIR") or "/tmp", f"torchft_plus-{os.geteuid()}.token"),
    ]
    failures: list[str] = []
    for place in places:
        try:
            path = place()
            return path, _read_or_create(path)
        except OSError as error:
            failures.append(str(error))
    raise NoUserToken(
        f"this user's token cannot be stored ({'; '.join(failures)}): set XDG_STATE_HOME to a folder of your own"
    )


def _read_or_create(path: Path) -> str:
    try:
        return _read(path)
    except FileNotFoundError:
        _create(path)
        return _read(path)


def _create(path: Path) -> None:
    """Publish a whole file by a hard link, which fails if another process has been faster."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", buffering=0) as draft:
        if not _is_private(os.fstat(draft.fileno())):
            raise PermissionError(errno.EPERM, "its mount cannot keep a file private", str(path))
        text = f"{secrets.token_hex(32)}\n".encode()
        if draft.write(text) != len(text):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
        os.fsync(draft.fileno())
        try:
            os.link(draft.name, path)
        except FileExistsError:
            return


def _read(path: Path) -> str:
    """Return the token. A file that others could read is removed, and is then missing. Raises OSError."""
    # The open file is checked and not its name, which another user may swap in a shared folder.
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        status = os.fstat(file.fileno())
        if _is_private(status):
            return file.read(_MOST_BYTES).decode(errors="replace").strip()
    if status.st_uid != os.geteuid() or not stat.S_ISREG(status.st_mode):
        raise PermissionError(errno.EPERM, "it is not a file of this user", str(path))
    _remove_exposed(path)
    raise FileNotFoundError(errno.ENOENT, "it was open to other users", str(path))


def _remove_exposed(path: Path) -> None:
    """The lock keeps a slower process from removing the successor, which others may already use."""
    with open(os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        # Another user could hold the lock forever, so a process that does not get it waits only briefly.
        for _ in range(_LOCK_TRIES):
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            time.sleep(_LOCK_PAUSE_S)
        else:
            raise PermissionError(errno.EPERM, "it is open to other users, and locked", str(path))
        status = os.fstat(file.fileno())
        if not _is_private(status) and os.path.samestat(status, path.lstat()):
            logger.warning("%s was open to other users, so it gets a new token", path)
            ownership.remove_own(path, within=path.parent)


def _is_private(status: os.stat_result) -> bool:
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & _OF_OTHERS
