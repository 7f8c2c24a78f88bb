"""What Trainer and Accelerate add to a checkpoint folder of the framework, and how they tell that it is intact."""

from __future__ import annotations

import contextlib
import json
import re
import zipfile
from pathlib import Path
from typing import Any

import safetensors

from lighthouse.common import strict_paths
from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.folders.history import outdated
from torchft_plus.core.manager.job.folders.staging import UPDATE, complete_update, files_in, is_preview
from torchft_plus.core.manager.job.resuming.named_start import head_of
from torchft_plus.core.state.errors import StateError

PROGRESS_FILE = "torchft_plus.json"
"""Holds ``Manager.progress()`` and, under ``_SIZES``, the size of each file that the framework has written."""
_SIZES = "files"
UNREQUESTED = "unrequested"
"""True in the progress of a checkpoint that the stock job would not have saved."""


def write_progress(folder: Path, progress: dict[str, Any]) -> None:
    """Add ``PROGRESS_FILE`` to a folder that is otherwise complete."""
    # Users edit the JSON files, so those only have to parse.
    sizes = {
        str(name): None if name.suffix == ".json" else (folder / name).stat().st_size
        for name in files_in(folder)
        if str(name) != PROGRESS_FILE
    }
    (folder / PROGRESS_FILE).write_text(json.dumps(progress | {_SIZES: sizes}))


def read_progress(folder: Path) -> dict[str, Any]:
    """Return the progress of an intact checkpoint. Raise StateError, with the file's name, if one is missing or cut."""
    _check(folder, PROGRESS_FILE, None)
    progress = json.loads((folder / PROGRESS_FILE).read_text())
    sizes = progress.pop(_SIZES, None)
    if not sizes:
        check_unlisted(folder)
        return progress
    for name, size in sizes.items():
        _check(folder, name, size)
    return progress


def head_in(folder: str) -> Head:
    """Return the commit of an intact checkpoint. Raises like ``read_progress``."""
    complete_update(Path(folder))
    return head_of(read_progress(Path(folder)))


def check_unlisted(folder: Path) -> None:
    """Raise StateError if a file is cut in a checkpoint that does not list its files."""
    for path in folder.iterdir():
        if strict_paths.is_file(path):
            _check(folder, path.name, None)


def holds_progress(folder: Path, progress: dict[str, Any]) -> bool:
    """Return whether the save of ``progress`` in ``folder`` has been committed."""
    for file in (folder / UPDATE / PROGRESS_FILE, folder / PROGRESS_FILE):  # The file moves in this order.
        try:
            saved = json.loads(file.read_text())
        except (OSError, ValueError):
            continue
        return all(saved.get(key) == progress[key] for key in ("step", "quorum_id"))
    return False


def step_in(folder: Path) -> int | None:
    """Return the step of the checkpoint in ``folder``, or None if there is none. Raises OSError if that is unknown."""
    return _entry_in(folder, "step")


def step_if_readable(folder: str) -> int | None:
    """Like ``step_in``, for a message."""
    with contextlib.suppress(OSError, AttributeError):  # The file may hold any JSON.
        return step_in(Path(folder))
    return None


def _entry_in(folder: Path, key: str) -> Any:
    try:
        return json.loads((folder / PROGRESS_FILE).read_text()).get(key)
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None


def is_unrequested(folder: Path) -> bool:
    """Return whether the stock job lacks the checkpoint in ``folder``. Raises OSError if that is unknown."""
    return bool(_entry_in(folder, UNREQUESTED))


def numbered(parent: Path, prefix: str) -> dict[int, Path]:
    """Return the folders that are named ``prefix`` and a step, newest first."""
    entries = strict_paths.glob(parent, f"{prefix}*")
    folders = (path for path in entries if strict_paths.is_dir(path) and not is_preview(path))
    names = (re.fullmatch(rf"{prefix}(\d+)", path.name) for path in folders)
    return dict(sorted(((int(name[1]), parent / name[0]) for name in names if name), reverse=True))


def surplus(newest: Path, prefix: str, limit: int | None, best: Path | None = None) -> list[Path]:
    """Return the checkpoints to delete once ``newest`` is complete. ``best`` stays, and counts towards ``limit``.

    An unrequested checkpoint takes the place of no regular one.
    """
    if limit is None or limit < 1:
        return []
    # A later checkpoint is another writer's, or belongs to a run that was rolled back.
    step = int(newest.name.removeprefix(prefix))
    older = {number: path for number, path in numbered(newest.parent, prefix).items() if number < step}
    others = {number: path for number, path in older.items() if best is None or path.name != best.name}
    unrequested = [path for path in others.values() if is_unrequested(path)]
    if is_unrequested(newest):
        return unrequested
    regular = [number for number, path in others.items() if path not in unrequested]
    keep = max(1, limit - (len(older) - len(others)))
    return unrequested + [others[number] for number in outdated(regular, [*regular, step], step, keep)]


def _check(folder: Path, name: str, size: int | None) -> None:
    path = folder / name
    if not strict_paths.is_file(path):
        raise StateError(f"{name} is missing")
    if size not in (None, found := path.stat().st_size):
        raise StateError(f"{name} has {found} bytes instead of {size}")
    try:
        if path.suffix == ".json":
            json.loads(path.read_bytes())
        elif path.suffix == ".safetensors":
            with safetensors.safe_open(path, "pt"):
                pass
        elif path.suffix in (".pt", ".pth", ".bin", ".pkl"):
            with path.open("rb") as file:
                if b"PK\x03\x04".startswith(file.read(4)):  # torch.save writes a ZIP archive.
                    zipfile.ZipFile(file).close()
    except (ValueError, zipfile.BadZipFile, safetensors.SafetensorError) as error:
        raise StateError(f"{name} cannot be read: {error}") from error
