"""``job.json`` in an autosave folder: which job has saved there, and which other checkpoints it has written."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from lighthouse.common.formats import check_format
from lighthouse.history.programs import changed_parts, some
from torchft_plus.manager.job.folder import RankFolder
from torchft_plus.manager.job.storage import LocalStorage
from torchft_plus.manager.start.fixed_settings import differences

FORMAT = 1
RECORD = "job.json"
_PER_LAUNCH = ("--launch.", "--fault_tolerance.", "--local_rank", "--local-rank")


@dataclass(frozen=True, slots=True)
class Identity:
    """What decides the course of a training. Arguments and files are digests, so no secret reaches the disk."""

    command: list[str]
    program: dict[str, str]
    """See ``loaded_program.fingerprint``."""
    settings: dict[str, str]
    """The values with which the optimizers and schedulers were built. An autosave would overwrite them."""


@dataclass(frozen=True, slots=True)
class Record:
    """The contents of ``job.json``. It is written before the job's first autosave, and removed when the job has finished."""

    identity: Identity
    positions: dict[str, int]
    """The data positions at some step. A loader takes its layout from them before the state can be loaded."""
    checkpoints: list[tuple[int, int, str]] = field(default_factory=list[tuple[int, int, str]])
    """The step, the quorum id and the path of the framework's last checkpoints, newest first."""


def command_of(argv: Sequence[str]) -> list[str]:
    """Return the words of a rank's command that must be the same when its job resumes."""
    return list(_kept([os.path.basename(word) for word in argv[:1]] + list(argv[1:])))


def _kept(words: Sequence[str]) -> Iterator[str]:
    takes_value = False
    for word in words:
        is_value, takes_value = takes_value and not word.startswith("--"), False
        if word.startswith(_PER_LAUNCH):
            takes_value = "=" not in word
        elif not is_value:
            yield word


def digests_of(words: Sequence[str]) -> list[str]:
    """Return the form of a command for ``Identity``."""
    return [hashlib.sha256(os.fsencode(word)).hexdigest()[:12] for word in words]


def changed_settings(old: Identity, new: Identity, words: Sequence[str]) -> str:
    """Name what makes ``new`` another job, or return an empty string. ``words`` is its command."""
    if changes := differences(old.settings, new.settings):
        return changes[0]
    if old.command != new.command:
        pairs = zip(old.command, new.command, strict=False)
        index = next((index for index, (then, now) in enumerate(pairs) if then != now), len(old.command))
        if index >= len(words):
            return "the command, which had more arguments"
        # A value may be a secret, so only an option is named.
        options = [word.partition("=")[0] for word in words[: index + 1] if word.startswith("-")]
        return f"the command, at or after {options[-1] if options else words[0]}"
    files = [name for name in changed_parts(old.program, new.program) if not _is_code(name)]
    return some(files) if files else ""


def changed_code(old: Identity, new: Identity) -> str:
    """Name the source files and packages that differ, or return an empty string."""
    names = [name for name in changed_parts(old.program, new.program) if _is_code(name)]
    return some(names) if names else ""


def _is_code(part: str) -> bool:
    return part.endswith(".py") or part.startswith("package ")


def read_record(folder: RankFolder) -> Record | None:
    """Return the folder's record, or None if it has none.

    Raises:
        OSError: it cannot be read, or is damaged.
        FormatError: a later release wrote it.
    """
    if (text := read_text(folder, RECORD)) is None:
        return None
    try:
        document: dict[str, Any] = json.loads(text)
        version = int(document["format"])
    except (ValueError, LookupError, TypeError) as error:
        raise OSError(f"{folder.name}/{RECORD} is damaged") from error
    check_format(f"{folder.name}/{RECORD}", version, FORMAT)
    try:
        checkpoints = [(int(step), int(quorum), str(path)) for step, quorum, path in document["checkpoints"]]
        return Record(Identity(**document["identity"]), dict(document["positions"]), checkpoints)
    except (ValueError, LookupError, TypeError) as error:
        raise OSError(f"{folder.name}/{RECORD} is damaged") from error


def write_record(folder: RankFolder, record: Record) -> None:
    """Replace the folder's record. Raises OSError."""
    write_json(folder, RECORD, {"format": FORMAT, **asdict(record)})


def read_text(folder: RankFolder, name: str) -> str | None:
    """Return the text of a small file in the folder, or None if there is none. Raises OSError."""
    path = f"{folder.root}/{name}"
    if not folder.storage.is_file(path):
        return None
    try:
        if isinstance(folder.storage, LocalStorage):
            # The storage would map the file, which fails if another run replaces it meanwhile.
            return Path(path).read_text(encoding="utf-8", errors="replace")
        return folder.storage.read(path).numpy().tobytes().decode(errors="replace")
    except FileNotFoundError:
        return None


def write_json(folder: RankFolder, name: str, document: Mapping[str, object]) -> None:
    """Replace a small file in the folder. Raises OSError."""
    path, data = f"{folder.root}/{name}", json.dumps(document, indent=1).encode()
    folder.storage.commit(folder.storage.stage(path, lambda file: file.write(data)), path)
