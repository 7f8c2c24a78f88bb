"""A lock for the SQLite store on a file system without locks, such as Lustre with ``noflock``.

The folder ``STORE.lock`` takes the place of SQLite's locks. It is taken over after 5 s, so two Lighthouses must not share
such a store.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import tempfile
import time
from collections.abc import Generator
from pathlib import Path

from lighthouse.common import ownership

_STORE_LOCK_S = 5.0
"""The wait for the store's lock folder, on a file system without locks. Then the lock is taken over. If its holder still
writes, the store may be damaged, which ends the Lighthouse.
"""
_POLL_S = 0.01
_UNSUPPORTED = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP, errno.EINVAL)


def has_locks(folder: Path) -> bool:
    """Return False if the folder's file system is known to refuse POSIX locks."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno not in _UNSUPPORTED
    return True


@contextlib.contextmanager
def folder_lock(path: Path) -> Generator[None]:
    """Hold the lock that the existence of the folder ``path`` stands for.

    A killed holder leaves the folder behind, so it is taken over after ``STORE_LOCK``. SQLite's own dot-file locks never are.
    """
    with contextlib.suppress(OSError):  # A full disk must not stop the Lighthouse.
        for _ in range(round(_STORE_LOCK_S / _POLL_S)):
            try:
                path.mkdir()
                break
            except FileExistsError:
                time.sleep(_POLL_S)
    try:
        yield
    finally:
        ownership.remove_if_empty(path)
