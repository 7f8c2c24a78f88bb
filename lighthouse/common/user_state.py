"""What one user's processes share without being told: a folder for state, and a token that only this user can read."""

from __future__ import annotations

import errno
import os
import secrets
import stat
import tempfile
from collections.abc import Callable
from pathlib import Path

_OF_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_MOST_BYTES = 1024


class NoUserToken(ValueError):
    """The user's token cannot be stored, or its file cannot be trusted."""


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

    It is in the ``state_folder``. A container may have no home, or a read-only one, and then it is among the temporary files.

    Raises:
        NoUserToken: neither place can hold it, or another user owns the file or has access to it.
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
            try:
                path.lstat()
            except FileNotFoundError:
                _create(path)
        except OSError as error:
            failures.append(str(error))
        else:
            return path, _read(path)
    raise NoUserToken(
        f"this user's token cannot be stored ({'; '.join(failures)}): set XDG_STATE_HOME to a folder of your own"
    )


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
    """Check the open file and not its name, which another user may swap in a shared folder."""
    advice = "remove it while no run uses it, so that a new one is made"
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            if not _is_private(os.fstat(file.fileno())):
                raise NoUserToken(
                    f"the token in {path} belongs to another user, or is open to others: {advice}"
                )
            return file.read(_MOST_BYTES).decode(errors="replace").strip()
    except OSError as error:
        raise NoUserToken(f"the token in {path} cannot be read ({error.strerror}): {advice}") from error


def _is_private(status: os.stat_result) -> bool:
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & _OF_OTHERS
