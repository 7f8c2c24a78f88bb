"""Files on a disk or behind an fsspec URL, which are first staged and then committed. Every failure is an ``OSError``.

A query has three answers: present, absent, or an ``OSError`` if that is unknown. Only "not found" means absent. A caller
that gets no answer asks again (``storage_errors.retried``) or does nothing: it never chooses, discards or removes.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import shutil
import uuid
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import torch

from lighthouse.common import ownership, strict_paths
from torchft_plus.core.config.urls import PACKAGES, local_path, protocol_problem, without_password
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.verify_orders import is_verifying, remote_refusal

MARKER = ".committed"
"""Behind a URL, a file counts once an empty file of its name with this suffix exists."""
_READ_BYTES = 64 << 20
_CACHED_BYTES = 1 << 20


class Storage(Protocol):
    """A file system. Paths use ``/``."""

    def describe(self, path: str) -> str:
        """Return ``path`` for messages."""
        ...

    def names(self, folder: str) -> list[str]:
        """Return the names in ``folder``, or none if it is not a folder."""
        ...

    def renew(self, folder: str) -> None:
        """Make the next listing of ``folder`` show what other hosts have written, as far as possible. Never raises."""
        ...

    def is_file(self, path: str) -> bool: ...

    def is_dir(self, path: str) -> bool: ...

    def is_committed(self, name: str, beside: list[str]) -> bool:
        """Return whether the file ``name`` was committed. ``beside`` has the names in its folder."""
        ...

    def stage(self, path: str, write: Callable[[BinaryIO], object]) -> str:
        """Write the data of ``path``, and return where it is. If that fails, an earlier file of this path remains."""
        ...

    def commit(self, staged: str, path: str) -> None: ...

    def discard(self, staged: str) -> None:
        """Give up a result of ``stage``. Never raises."""
        ...

    def withdraw(self, path: str) -> None:
        """Remove the file of a save that is incomplete, or of which a complete duplicate exists. It may be missing."""
        ...

    def read(self, path: str) -> torch.Tensor:
        """Return the bytes of a file as a uint8 tensor on the host."""
        ...

    def opened(self, path: str) -> AbstractContextManager[BinaryIO]:
        """Open a file for reading."""
        ...

    def read_record(self, path: str, max_bytes: int) -> bytes | None:
        """Return the beginning of a small file as it is now, or None if it does not exist."""
        ...

    def write_record(self, path: str, data: bytes, sync: bool = False) -> None:
        """Create or replace one of our small files atomically. With ``sync``, it also survives a power failure."""
        ...

    def duplicate(self, source: str, target: str) -> None:
        """Create ``target`` atomically with the contents of ``source``. The two may share their data."""
        ...

    def remove(self, folder: str, names: list[str], keeps_folder: bool = False, by: str = "") -> None:
        """Remove these files in order, and then the folder if it is empty, unless it is kept.

        Outside our own folders, ``by`` must be the file that supersedes them.
        """
        ...


def open_storage(location: str | os.PathLike[str]) -> tuple[Storage, str]:
    """Return the storage of a path or URL, and the path within it.

    Raises:
        SettingsError: the location is not valid, or the library for its protocol is not installed.
    """
    text = os.fspath(location)
    if not isinstance(text, str) or "\0" in text:  # pyright: ignore[reportUnnecessaryIsInstance]
        raise SettingsError(f"folder is {text!r:.100}: give a path or a URL as text, without a NUL")
    if not isinstance(location, str) and re.match(r"(s3a?|gc?s|abfs|az|hdfs|file):/", text):
        raise SettingsError(
            f"folder is the path {text!r}: pass a URL as a string, because Path removes one of its slashes"
        )
    if local_path(text) is not None:
        return storage_at(text)
    if problem := protocol_problem(text):
        raise SettingsError(f"folder {problem}")
    if is_verifying():
        raise SettingsError(remote_refusal(f"the checkpoints at {without_password(text)}"))
    storage, path = storage_at(text)
    if not path:
        raise SettingsError(f"folder is {without_password(text)!r}: add a bucket and a folder")
    return storage, path


def storage_at(location: str | os.PathLike[str]) -> tuple[Storage, str]:
    """Like ``open_storage``, for a location that a framework has accepted. It is not checked."""
    text = os.fspath(location)
    if (path := local_path(text)) is not None:
        return LocalStorage(), os.path.abspath(path)
    from fsspec.core import url_to_fs  # torch depends on fsspec.

    with _as_os_error():
        files, path = url_to_fs(text)
    return RemoteStorage(files), path.rstrip("/")


class LocalStorage:
    """See ``Storage``. A file is written under a temporary name, and committed by renaming it."""

    def describe(self, path: str) -> str:
        return path

    def names(self, folder: str) -> list[str]:
        return strict_paths.names(folder)

    def renew(self, folder: str) -> None:
        place = f"{folder}/{ownership.OWN_FOLDER}-renewal"
        with contextlib.suppress(OSError):  # A mount forgets the listing of a folder that it has changed.
            os.mkdir(place)
        ownership.remove_if_empty(place)

    def is_file(self, path: str) -> bool:
        return strict_paths.is_file(path)

    def is_dir(self, path: str) -> bool:
        return strict_paths.is_dir(path)

    def is_committed(self, name: str, beside: list[str]) -> bool:
        return name in beside

    def stage(self, path: str, write: Callable[[BinaryIO], object]) -> str:
        staged = f"{path}.{uuid.uuid4().hex}.tmp"
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        try:
            with open(staged, "wb") as file:
                write(file)
                file.flush()
                os.fsync(file.fileno())
        except BaseException:
            self.discard(staged)
            raise
        return staged

    def commit(self, staged: str, path: str) -> None:
        ownership.put_in_place(staged, path)
        for folder in Path(path).parents[:2]:
            with contextlib.suppress(OSError):  # Some network file systems cannot sync a folder.
                sync(folder)

    def discard(self, staged: str) -> None:
        with contextlib.suppress(OSError):
            self.remove(os.path.dirname(staged), [os.path.basename(staged)])

    def withdraw(self, path: str) -> None:
        ownership.remove_failed_save(path)

    def opened(self, path: str) -> AbstractContextManager[BinaryIO]:
        return open(path, "rb")

    def read_record(self, path: str, max_bytes: int) -> bytes | None:
        try:
            with open(path, "rb") as file:
                return file.read(max_bytes)
        except (FileNotFoundError, NotADirectoryError):
            return None

    def write_record(self, path: str, data: bytes, sync: bool = False) -> None:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        ownership.write_own(Path(path), data, sync)

    def duplicate(self, source: str, target: str) -> None:
        Path(target).parent.mkdir(parents=True, exist_ok=True)
        try:
            os.link(source, target)
        except OSError:  # Some file systems have no hard links.
            with open(source, "rb") as original:
                staged = self.stage(target, lambda copy: shutil.copyfileobj(original, copy))
            try:
                self.commit(staged, target)
            except OSError:
                self.discard(staged)
                raise

    def read(self, path: str) -> torch.Tensor:
        with open(path, "rb", buffering=0) as file:
            # A read error in a mapping would kill the process with SIGBUS, so the file first enters the page cache.
            buffer = bytearray(_CACHED_BYTES)
            while file.readinto(buffer):
                pass
            if not file.tell():
                return torch.empty(0, dtype=torch.uint8, device="cpu")
            return torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)

    def remove(self, folder: str, names: list[str], keeps_folder: bool = False, by: str = "") -> None:
        for name in names:
            _remove(f"{folder}/{name}", by)
        if not keeps_folder:
            ownership.remove_if_empty(folder)


class RemoteStorage:
    """See ``Storage``. Object stores cannot rename, so a file is written in place, and committed by a marker.

    If a folder has no markers at all, its files count without them.

    Args:
        files: an fsspec file system.
    """

    def __init__(self, files: Any) -> None:
        self._files = files
        protocols = {files.protocol} if isinstance(files.protocol, str) else set(files.protocol)
        self._has_folders = protocols.isdisjoint(PACKAGES)
        """False for an object store, where making a folder would create a bucket."""

    def describe(self, path: str) -> str:
        return self._files.unstrip_protocol(path)

    def names(self, folder: str) -> list[str]:
        with _as_os_error():
            self._files.invalidate_cache()  # Other processes write too.
            try:
                paths: list[str] = self._files.ls(folder, detail=False)
            except (FileNotFoundError, NotADirectoryError):
                return []
        return [path.rstrip("/").rpartition("/")[2] for path in paths if path.rstrip("/") != folder]

    def renew(self, folder: str) -> None:
        """Each listing asks the server."""

    def is_file(self, path: str) -> bool:
        return self._type(path) == "file"

    def is_dir(self, path: str) -> bool:
        return self._type(path) == "directory"

    def _type(self, path: str) -> str | None:
        with _as_os_error():
            self._files.invalidate_cache()
            try:  # fsspec's isfile, isdir and exists would hide an outage.
                return self._files.info(path)["type"]
            except (FileNotFoundError, NotADirectoryError):
                return None

    def is_committed(self, name: str, beside: list[str]) -> bool:
        return name + MARKER in beside

    def stage(self, path: str, write: Callable[[BinaryIO], object]) -> str:
        with _as_os_error():
            if self._has_folders:
                self._files.makedirs(path.rpartition("/")[0], exist_ok=True)
            file = self._files.open(path, "wb")
            try:
                write(file)
                file.close()
            except BaseException:
                # Closing would complete the upload with a part of the data.
                with contextlib.suppress(Exception):
                    file.discard()
                with contextlib.suppress(AttributeError):
                    file.closed = True
                raise
        return path

    def commit(self, staged: str, path: str) -> None:
        with _as_os_error():
            self._files.pipe_file(path + MARKER, b"")

    def discard(self, staged: str) -> None:
        """Leave the file until it is pruned. Another group, or an earlier save of this step, may have committed it."""

    def withdraw(self, path: str) -> None:
        with _as_os_error():
            for file in (path + MARKER, path):
                ownership.remove_failed_save(file, self._files)

    @contextlib.contextmanager
    def opened(self, path: str) -> Generator[BinaryIO]:
        with _as_os_error(), self._files.open(path, "rb") as file:
            yield file

    def read_record(self, path: str, max_bytes: int) -> bytes | None:
        with _as_os_error():
            self._files.invalidate_cache()
            try:
                with self._files.open(path, "rb") as file:
                    return file.read(max_bytes)
            except (FileNotFoundError, NotADirectoryError):
                return None

    def write_record(self, path: str, data: bytes, sync: bool = False) -> None:
        self._create(path, lambda place: self._files.pipe_file(place, data))

    def duplicate(self, source: str, target: str) -> None:
        def copy(place: str) -> None:
            try:
                self._files.cp_file(source, place)
            except NotImplementedError:
                with self._files.open(source, "rb") as original:
                    self.stage(place, lambda file: shutil.copyfileobj(original, file))

        self._create(target, copy)

    def _create(self, path: str, write: Callable[[str], object]) -> None:
        """Create ``path`` atomically. An object appears as a whole, whereas a file server needs a rename."""
        with _as_os_error():
            if not self._has_folders:
                write(path)
                return
            self._files.makedirs(path.rpartition("/")[0], exist_ok=True)
            staged = f"{path}.{uuid.uuid4().hex}.tmp"
            try:
                write(staged)
                ownership.put_in_place(staged, path, files=self._files)
            except BaseException:
                with contextlib.suppress(Exception):
                    ownership.remove_own(staged, files=self._files)
                raise

    def read(self, path: str) -> torch.Tensor:
        with _as_os_error():
            self._files.invalidate_cache()
            content = torch.empty(self._files.size(path), dtype=torch.uint8, device="cpu")
            memory = content.numpy().data
            for start in range(0, len(memory), _READ_BYTES):
                end = min(start + _READ_BYTES, len(memory))
                memory[start:end] = self._files.cat_file(path, start=start, end=end)
        return content

    def remove(self, folder: str, names: list[str], keeps_folder: bool = False, by: str = "") -> None:
        with _as_os_error():
            for name in names:
                _remove(f"{folder}/{name}", by, self._files)
        if self._has_folders and not keeps_folder:
            ownership.remove_if_empty(folder, self._files)


def sync(path: Path) -> None:
    """Write ``path`` to the disk, or a power failure could leave a renamed file without its content."""
    if not strict_paths.exists(path):
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EIO):  # Some file systems cannot sync at all.
            raise
    finally:
        os.close(descriptor)


def _remove(path: str, by: str, files: Any = None) -> None:
    if by:
        ownership.remove_superseded(path, by, files=files)
    else:
        ownership.remove_own(path, files=files)


@contextlib.contextmanager
def _as_os_error() -> Generator[None]:
    """Turn any exception into an OSError. The libraries behind fsspec have their own, as for missing credentials."""
    try:
        yield
    except OSError:
        raise
    except Exception as error:
        raise OSError(f"{type(error).__name__}: {error}") from error
