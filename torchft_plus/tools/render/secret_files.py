"""Keeps what a printed script, task or set of values must not show, in a file that only the user can read."""

from __future__ import annotations

import hashlib
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.user_state import state_folder
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import open_mounts


def store(text: str, suffix: str, directory: Path | None = None) -> Path:
    """Write ``text``, and return its file. Other text gets another file, so a job that still waits keeps its own.

    Args:
        text: The contents.
        suffix: The end of the file's name.
        directory: A folder of the user's that the job's nodes share. By default the file is only for this machine.

    Raises:
        ConfigError: the file cannot be written, or would not be private.
    """
    advice = "set XDG_STATE_HOME to" if directory is None else "run this command in"
    try:
        folder = (state_folder() if directory is None else directory / ownership.OWN_FOLDER) / "secrets"
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if open_mounts.is_on_open_mount(folder):
            raise PermissionError(f"the mount of {folder} shows every file to every user")
        ownership.write_own(folder / ".gitignore", "*\n")
        digest = hashlib.sha256(f"{folder}{text}".encode(errors="backslashreplace")).hexdigest()
        path = folder / f"{digest[:16]}{suffix}"
        ownership.write_own(path, text, private=True)
    except OSError as error:
        raise ConfigError(
            f"the values of launch.env cannot be kept in a private file ({error}): {advice} a folder of your own."
        ) from error
    return path
