"""Recognizes a mount that cannot keep a file private, such as Azure Files or a bucket's. No ``chmod`` helps there."""

from __future__ import annotations

import os
import stat
import tempfile
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.buckets import is_on_bucket
from torchft_plus.core.config import ConfigError

WARNING = (
    "WARNING: the run folder's mount lets every user of this machine change its files. If others use the machine, name"
    " another launch.folder (on Kubernetes, pass --run-claim)."
)


def is_on_open_mount(folder: Path) -> bool:
    """Return whether others may read even a private file in ``folder``."""
    return is_on_bucket(folder) or is_writable_by_all(folder)


def is_writable_by_all(folder: Path) -> bool:
    """Return whether every user may write to ``folder``, and even to a private file in it."""
    try:
        if not folder.stat().st_mode & stat.S_IWOTH:
            return False
        with tempfile.NamedTemporaryFile(dir=folder, prefix=ownership.OWN_FOLDER) as private:
            return bool(os.fstat(private.fileno()).st_mode & stat.S_IWOTH)
    except OSError:
        return False


def refuse_secret(folder: Path, secret: str, advice: str) -> None:
    """Raise ConfigError if a private file in ``folder`` could not hide ``secret``. ``advice`` avoids that file."""
    if is_on_open_mount(folder):
        raise ConfigError(
            f"the mount of {folder} would show {secret} to every user: {advice}, or name a folder on another mount."
        )
