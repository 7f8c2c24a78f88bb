"""The launcher's look at the checkpoints that the verdict of an unfinished run would name."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Sequence

from lighthouse.history.resumable import Written
from torchft_plus.core.config import urls

LAST_LOOK_S = 3.0
"""The wait for the folder of the checkpoints, before the verdict of an unfinished run."""
_STORE_VARIABLES = ("AWS_", "AZURE_", "FSSPEC_", "GCSFS_", "GOOGLE_", "S3FS_", "STORAGE_EMULATOR_")


def gone_checkpoints(
    checkpoints: Sequence[Written], is_local: bool, rank_variables: Collection[str]
) -> list[str]:
    """Return the paths of those that are proven to be gone, up to the first that may exist.

    Storage that fails or does not answer proves nothing.

    Args:
        checkpoints: newest first.
        is_local: whether the groups run on this machine.
        rank_variables: the names of the variables that only the ranks have.
    """
    paths = [one.path for one in checkpoints]
    # With those variables, the same URL may lead the ranks to another store than the launcher.
    if any(name.startswith(_STORE_VARIABLES) for name in rank_variables):
        paths = ["" if "://" in path else path for path in paths]
    gone: list[str] = []
    thread = threading.Thread(target=lambda: gone.extend(_look(paths, is_local)), daemon=True)
    thread.start()
    thread.join(LAST_LOOK_S)
    return [] if thread.is_alive() else gone


def _look(paths: Sequence[str], is_local: bool) -> list[str]:
    if paths and "://" in paths[0]:
        return _look_in_store(paths)
    missing: list[str] = []
    for path in paths:
        if not path or "://" in path:
            break
        folder, name = os.path.split(path)
        try:
            # A listing also renews what a network file system has cached.
            if name in os.listdir(folder):
                # Another host's folder is visible here only if it shows a checkpoint of this run.
                is_visible = all(os.path.dirname(other) == folder for other in missing)
                return missing if is_local or is_visible else []
        except FileNotFoundError:
            pass
        except OSError:
            break
        missing.append(path)
    return missing if is_local else []


def _look_in_store(paths: Sequence[str]) -> list[str]:
    """Return the leading ``paths`` that the store lacks.

    A folder that shows nothing proves nothing: the launcher's account may not see it.
    """
    missing: list[str] = []
    for path in paths:
        folder, _, name = path.rpartition("/")
        names = _names_in_store(folder)
        if not names or name in names:
            break
        missing.append(path)
    return missing


def _names_in_store(folder: str) -> list[str]:
    """Return no names if the folder cannot be listed, or is not in an object store."""
    if folder.partition("://")[0] not in urls.PACKAGES:
        return []
    try:
        from fsspec.core import url_to_fs  # Only a run with such a folder pays for the import.

        files, root = url_to_fs(folder)
        files.invalidate_cache()
        entries: list[str] = files.ls(root, detail=False)
    except Exception:  # noqa: BLE001 - Each library behind fsspec has its own exceptions.
        return []
    return [entry.rstrip("/").rpartition("/")[2] for entry in entries]
