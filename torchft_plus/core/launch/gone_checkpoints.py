"""The launcher's look at the checkpoints that the verdict of an unfinished run would name."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.history.resumable import Written


def gone_checkpoints(checkpoints: Sequence[Written], is_local: bool) -> list[str]:
    """Return the paths of those that are proven to be gone, up to the first that may exist.

    Storage that fails or does not answer proves nothing.

    Args:
        checkpoints: newest first.
        is_local: whether the groups run on this machine.
    """
    paths = [one.path for one in checkpoints]
    gone: list[str] = []
    thread = threading.Thread(target=lambda: gone.extend(_look(paths, is_local)), daemon=True)
    thread.start()
    thread.join(deadlines.LAST_LOOK.s)
    return [] if thread.is_alive() else gone


def _look(paths: Sequence[str], is_local: bool) -> list[str]:
    missing: list[str] = []
    for path in paths:
        if not path:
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
