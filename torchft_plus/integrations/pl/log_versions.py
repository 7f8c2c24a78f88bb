"""Gives all groups of a job the one ``version_N`` that Lightning's loggers would choose in the stock job.

Lightning takes the first free number, so each group and each restart would get another. Here the job's first group takes
it, and notes in ``.torchft_plus/version_N.json`` beside the folder whose it is.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import Enum, auto
from typing import Any

import xxhash
from fsspec.core import url_to_fs

from lighthouse.common.formats import check_format
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.manager.job.peers.startup_barriers import STARTUP_BARRIERS
from torchft_plus.core.manager.job.saves.storage import RemoteStorage
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.typed_json import validated
from torchft_plus.integrations.common.job import Job
from torchft_plus.migrations.checkpoint_folders import SHARED_VERSION, earlier_command_digest
from torchft_plus.scripting.checkpoints.unrequested_saves import command_digest

FORMAT = 1
_MOST_BYTES = 4096
_PLACEHOLDER = "<version>"
_LOGS = re.compile(r"metrics\.csv|hparams\.yaml|events\.out\..*")


class Continues(Enum):
    """In which earlier launch's folder a script may expect its checkpoint."""

    NONE = auto()
    SHARED = auto()
    """That of ``SHARED_VERSION``."""
    NEWEST = auto()
    """The newest version that the same command has saved in, or else the shared one."""


@dataclass(frozen=True, slots=True)
class _Owner:
    logger: int
    """The index among the script's loggers."""
    launch: str
    """Without a launcher this stands for the Lighthouse and the job id, which an earlier run may have had too."""
    autosave: str
    """A digest of the named autosave folder, or an empty string."""
    command: str = field(compare=False)
    """A digest of the first group's. Other groups may have their own flags."""


def share_versions(loggers: Sequence[Any], job: Job, continues: Continues) -> None:
    """Set the version of each CSV or TensorBoard logger that has none yet. Call on all ranks."""
    loggers = [logger for logger in loggers if vars(logger)["_version"] is None]
    if not loggers:
        return

    def choose() -> list[int | str]:
        with STARTUP_BARRIERS.first_group_first():
            return [_Versions(logger, index, job).choose(continues) for index, logger in enumerate(loggers)]

    for logger, version in zip(loggers, job.services.group.from_leader(choose), strict=True):
        vars(logger)["_version"] = version


class _Versions:
    """The folder that holds the versions of one logger."""

    def __init__(self, logger: Any, index: int, job: Job) -> None:
        self._logger = logger
        self._job = job
        vars(logger)["_version"] = _PLACEHOLDER
        self._files, self._root = url_to_fs(os.fspath(logger.log_dir).rpartition(_PLACEHOLDER)[0] or ".")
        settings = job.services.settings
        self._own = _Owner(
            index,
            launch_id() or _digest(f"{settings.lighthouse_address} {settings.job_id}"),
            _digest(settings.autosave) if settings.names_autosave else "",
            command_digest(),
        )

    def choose(self, continues: Continues) -> int | str:
        owners = dict(self._owners())
        for number, owner in owners.items():
            if owner == self._own and self._has_begun():
                return number
        version = self._continued(owners, continues)
        if version is None:
            version = self._take_next()
        if isinstance(version, int):
            self._files.makedirs(f"{self._root}/{OWN_FOLDER}", exist_ok=True)
            text = json.dumps({"format": FORMAT, **asdict(self._own)})
            self._files.pipe_file(self._note_of(version), text.encode())
            if self._is_local:
                self._job.services.saves.files.keep([self._note_of(version)], 0)
        return version

    def _has_begun(self) -> bool:
        """Return whether a version with this job's note is this run's, and not an earlier one's."""
        services = self._job.services
        follows_first_group = services.writer.role.has_index and not services.writer.is_writer_group
        return bool(launch_id()) or follows_first_group or services.resuming.peers_hold_state()

    def _continued(self, owners: dict[int, _Owner], continues: Continues) -> int | str | None:
        """Return the version of the earlier launch that this one continues, if there is one."""
        resumes_autosave = bool(self._own.autosave and self._job.services.resuming.expected_positions)
        for number, owner in owners.items():
            if resumes_autosave and replace(owner, launch=self._own.launch) == self._own:
                return number
        for number, owner in owners.items() if continues is Continues.NEWEST else ():
            if owner.command == self._own.command and self._names(f"version_{number}/checkpoints"):
                self._job.storage.warn(
                    f'ckpt_path is "last", so this run continues in {self._root}/version_{number}, where the same '
                    "command has saved: give the logger a version to start a new run"
                )
                return number
        if self._has_saves(SHARED_VERSION) and (resumes_autosave or continues is not Continues.NONE):
            self._job.storage.warn(
                f"this run continues in {self._root}/{SHARED_VERSION}, where an earlier run has saved: rename "
                "that folder to start a new run"
            )
            return SHARED_VERSION
        for number, owner in owners.items() if continues is Continues.SHARED else ():
            if owner.command == self._own.command and self._has_saves(f"version_{number}"):
                self._job.storage.warn(
                    f"this run gets a new version, as in the stock job, although the same command has saved in "
                    f"{self._root}/version_{number}: to continue there, give the logger version={number}"
                )
                break
        return None

    def _has_saves(self, folder: str) -> bool:
        return not all(map(_LOGS.fullmatch, self._names(folder)))

    def _take_next(self) -> int | str:
        vars(self._logger)["_version"] = None
        version = self._logger.version
        while isinstance(version, int):
            try:
                self._files.makedirs(f"{self._root}/version_{version}", exist_ok=not self._is_local)
                break
            except FileExistsError:  # Another job has just taken it.
                version += 1
        return version

    @property
    def _is_local(self) -> bool:
        return "file" in self._files.protocol

    def _owners(self) -> Iterator[tuple[int, _Owner]]:
        """Yield the versions that our jobs have taken for this logger, newest first."""
        names = (re.fullmatch(r"version_(\d+)\.json", name) for name in self._names(OWN_FOLDER))
        for number in sorted((int(name[1]) for name in names if name), reverse=True):
            try:
                note = json.loads(self._files.cat_file(self._note_of(number), end=_MOST_BYTES))
                check_format(self._note_of(number), note["format"], FORMAT)
                owner = validated(_Owner, note)
            except (FileNotFoundError, ValueError, LookupError, TypeError, RecursionError):
                continue  # It is not this job's.
            if owner.command == earlier_command_digest():
                owner = replace(owner, command=self._own.command)
            if owner.logger == self._own.logger:
                yield number, owner

    def _note_of(self, number: int) -> str:
        return f"{self._root}/{OWN_FOLDER}/version_{number}.json"

    def _names(self, folder: str) -> list[str]:
        return RemoteStorage(self._files).names(f"{self._root}/{folder}")


def _digest(text: str) -> str:
    return xxhash.xxh64_hexdigest(os.fsencode(text))
