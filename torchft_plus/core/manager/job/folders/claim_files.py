"""The files of the claims on a checkpoint folder: one for each holder, and a mark of the last generation."""

from __future__ import annotations

import json
import os
import re
from dataclasses import asdict, fields
from urllib.parse import quote

from lighthouse.common.formats import check_format
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders.claims import FIRST_GENERATION, Claim, ClaimHolder
from torchft_plus.core.manager.job.saves.storage import LocalStorage, Storage
from torchft_plus.core.process.typed_json import validated

FORMAT = 1
_MAX_BYTES = 1 << 16
_OPTIONAL = ("ip", "port", "folder", "since_s")
"""A holder without these cannot be asked, and counts as the earliest. Readers that do not know them skip them."""
_REQUIRED = [field.name for field in fields(ClaimHolder) if field.name not in _OPTIONAL]
_GENERATION = re.compile(r"generation-([0-9]{1,9})")


class ClaimFiles:
    """The files in ``ROOT/.torchft_plus/SUBJECT``. All methods raise ``OSError`` if the storage fails."""

    def __init__(self, storage: Storage, root: str, subject: str) -> None:
        self._storage = storage
        self._root = root
        self._subject = subject
        self._parent = f"{root}/{OWN_FOLDER}"
        self._folder = f"{self._parent}/{subject}"

    def real_root(self) -> str:
        """Return the value for ``ClaimHolder.folder``."""
        if isinstance(self._storage, LocalStorage):
            return os.path.realpath(self._root)
        return without_password(self._storage.describe(self._root))

    def is_copy(self, holder: ClaimHolder) -> bool:
        """Return True only if the holder's answer says nothing about this folder, because it has claimed another one.

        Hosts may mount one folder at different paths, and two mounts of a bucket give it different inode numbers. So a path
        is a copy only if the original is on the same file system. A URL has no cache, so heartbeats protect its owner.
        """
        if holder.folder in ("", self.real_root()):
            return False
        if not isinstance(self._storage, LocalStorage):
            return True
        original = f"{holder.folder}/{OWN_FOLDER}/{self._subject}"
        try:
            os.stat(f"{original}/{name_of(holder)}")
            here, there = os.stat(self._folder), os.stat(original)
        except (OSError, ValueError):
            return False
        return here.st_dev == there.st_dev and here.st_ino != there.st_ino

    def listing(self) -> tuple[list[str], int]:
        """Return the names of the claims, and the last generation."""
        names = self._storage.names(self._folder)
        generations = [int(match[1]) for name in names if (match := _GENERATION.fullmatch(name))]
        return [name for name in names if name.endswith(".json")], max([FIRST_GENERATION, *generations])

    def of_launch(self, token: str) -> list[str]:
        """Return the names of a launch's claims, and of the hidden files that a group has left if it died while it wrote one."""
        return [
            name for name in self._storage.names(self._folder) if name.removeprefix(".").startswith(token)
        ]

    def read(self, name: str) -> Claim | None:
        """Return a claim, or None if it is gone or damaged, as after a power failure."""
        data = self._storage.read_record(f"{self._folder}/{name}", _MAX_BYTES)
        try:
            content = json.loads(data or b"")
            check_format(name, content["format_version"], FORMAT)
            holder = validated(ClaimHolder, content["holder"], _REQUIRED)
            return validated(Claim, content | {"holder": holder})
        except (ValueError, LookupError, TypeError, RecursionError):
            return None

    def write(self, claim: Claim) -> None:
        """Create or replace the holder's file."""
        text = json.dumps({"format_version": FORMAT, **asdict(claim)})
        self._storage.write_record(f"{self._folder}/{name_of(claim.holder)}", text.encode())

    def begin_generation(self, generation: int, previous: int) -> None:
        """Make the folder remember ``generation`` in place of ``previous``."""
        self._storage.write_record(f"{self._folder}/generation-{generation}", b"", sync=True)
        self.remove([f"generation-{previous}"])

    def remove(self, names: list[str]) -> None:
        """Remove these files, and our folders if they are then empty."""
        self._storage.remove(self._folder, names)
        self._storage.remove(self._parent, [])


def name_of(holder: ClaimHolder) -> str:
    """Return the name of the holder's file."""
    return f"{holder.token}-{quote(holder.group, safe='')[-150:]}.json"
