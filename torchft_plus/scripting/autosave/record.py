"""``job.json`` in an autosave folder: which job has saved there, and which other checkpoints it has written."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from lighthouse.common.formats import FormatError
from torchft_plus.core.process.autosave_layout import FORMAT, MOST_BYTES, RECORD, Damaged, parse
from torchft_plus.core.process.typed_json import validated
from torchft_plus.migrations.autosaves import record_outside_subfolder
from torchft_plus.scripting.autosave.evidence import Sample, Start
from torchft_plus.scripting.autosave.identity import Identity
from torchft_plus.scripting.checkpoints.folder import RankFolder


@dataclass(frozen=True, slots=True)
class Record:
    """The contents of ``job.json``. It is written before the job's first autosave, and removed after its last."""

    identity: Identity
    positions: dict[str, int]
    """The data positions at some step. A loader takes its layout from them before the state can be loaded."""
    checkpoints: list[tuple[int, int, str]] = field(default_factory=list[tuple[int, int, str]])
    """The step, the quorum id and the path of the framework's last checkpoints, newest first."""
    start: Start | None = None
    samples: list[Sample] = field(default_factory=list[Sample])
    """Those of the last autosaves, newest first."""
    launch: str = ""
    """Identifies the launch, or the chain of SLURM jobs, that wrote last. Empty without a launcher."""
    continues_earlier: bool = False
    """The job began with autosaves that lie one folder up."""
    new_settings: dict[str, int] = field(default_factory=dict[str, int])
    """The settings that were changed on purpose, each with the last step whose saves have its old value."""

    def with_sample(self, sample: Sample, kept: int) -> Record:
        """Return this record with ``sample`` and ``kept`` others. Data alone replaces no sample of the same state."""
        others = [old for old in self.samples if (old.step, old.quorum_id) != (sample.step, sample.quorum_id)]
        if len(others) < len(self.samples) and not sample.is_computed:
            return self
        return replace(self, samples=[sample, *others[:kept]])


def read_record(folder: RankFolder) -> Record | None:
    """Return the folder's record, or None if it has none. Raises like ``read_json``."""
    document = read_json(folder, RECORD)
    return None if document is None else _record_in(document, folder)


def _record_in(document: dict[str, Any], folder: RankFolder) -> Record:
    try:
        return validated(Record, document, required=["checkpoints"])
    except ValueError as error:
        raise Damaged(f"{folder.name}/{RECORD}", error) from error


def read_earlier_record(folder: RankFolder) -> Record | None:
    """Return the record of a job that began in the user's own folder. Any other file of that name is not ours."""
    try:
        found = read_json(folder, RECORD)
        document = found and record_outside_subfolder(found)
        return _record_in(document, folder) if document else None
    except (Damaged, FormatError):
        return None


def write_record(folder: RankFolder, record: Record) -> None:
    """Replace the folder's record. Raises OSError."""
    write_json(folder, RECORD, asdict(record))


def read_json(folder: RankFolder, name: str) -> dict[str, Any] | None:
    """Return a small file of the folder, or None if there is none.

    Raises:
        OSError: it cannot be read, or is ``Damaged``.
        FormatError: a later release wrote it.
    """
    path = f"{folder.root}/{name}"
    if not folder.storage.is_file(path):
        return None
    try:
        with folder.storage.opened(path) as file:
            return parse(file, f"{folder.name}/{name}")
    except FileNotFoundError:
        return None


def write_json(folder: RankFolder, name: str, document: Mapping[str, object]) -> None:
    """Replace a small file in the folder. Raises OSError."""
    path = f"{folder.root}/{name}"
    data = json.dumps({"format": FORMAT, **document}).encode()
    if len(data) > MOST_BYTES:
        raise OSError(f"{folder.name}/{name} would exceed {MOST_BYTES >> 20} MiB")
    folder.storage.commit(folder.storage.stage(path, lambda file: file.write(data)), path)
