"""Brings out the failures of the storage that other libraries hide while they load a checkpoint.

torchtitan and the frameworks look for files with ``os.path``, and skip what they do not find. torch's distributed checkpoints
take any error in reading the metadata for a missing file, and Accelerate goes on without a random state that it cannot read.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import pickletools
import sys
import threading
import zipfile
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

import torch

from lighthouse.common import strict_paths
from torchft_plus.core.manager.job.saves.storage import Storage, storage_at
from torchft_plus.core.manager.job.saves.storage_errors import (
    is_failure,
    is_out_of_memory,
    is_unknown,
    retried,
)
from torchft_plus.core.process.patching import replaced

_SAMPLED_BYTES = 1 << 20


@dataclass(slots=True)
class _Load:
    """One block of ``revealing_errors``."""

    place: PurePath
    retries: bool
    errors: list[Exception] = field(default_factory=list[Exception])

    def concerns(self, path: object) -> bool:
        """Return whether ``path`` is the checkpoint, lies in it, or is a folder above it."""
        if not isinstance(path, str | PurePath):
            return False
        asked = PurePath(os.path.abspath(path))
        return asked.is_relative_to(self.place) or self.place.is_relative_to(asked)

    def ask[T](self, query: Callable[[], T], subject: object) -> T:
        """Return the result of ``query``. An error that proves nothing is kept, because the caller may catch it."""
        try:
            return retried(query, str(subject)) if self.retries and not self.errors else query()
        except Exception as error:
            if is_unknown(error) or is_out_of_memory(error):
                self.errors.append(error)
            raise


class _Current(threading.local):
    load: _Load | None = None


class _Patches:
    """They are in place while any thread loads, and change nothing for the other threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._users = 0
        self._undo = contextlib.ExitStack()

    def __enter__(self) -> None:
        with self._lock:
            if not self._users:
                self._install()
            self._users += 1

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._users -= 1
            if not self._users:
                self._undo.close()

    def _install(self) -> None:
        queries = {
            "exists": strict_paths.exists,
            "isdir": strict_paths.is_dir,
            "isfile": strict_paths.is_file,
        }
        watched = {name: _watched(getattr(os.path, name), strict) for name, strict in queries.items()}
        self._undo.enter_context(replaced(os.path, **watched))
        self._undo.enter_context(replaced(torch, load=_watched(_checked(torch.load))))
        if (module := sys.modules.get("torch.distributed.checkpoint.filesystem")) is not None:
            reader = module.FileSystemReader
            self._undo.enter_context(replaced(reader, read_metadata=_watched_metadata(reader.read_metadata)))


_current = _Current()
_patches = _Patches()


@contextlib.contextmanager
def revealing_errors(location: str, retries: bool = False) -> Generator[None]:
    """Make the block fail if the storage fails while a library reads ``location``, also if the library catches the error.

    Args:
        location: the path or URL of a checkpoint.
        retries: repeat a failed request on the spot. The ranks then stay together in a load that is a collective.
    """
    load = _Load(PurePath(os.path.abspath(location)), retries)
    try:
        with _patches, replaced(_current, load=load):
            yield
    except BaseException as error:
        if isinstance(error, FileNotFoundError) and not load.errors and _names_present_file(error, location):
            # safetensors says this of any file that it cannot open, and Lightning of any that fsspec cannot look up.
            raise OSError(f"a file exists, but could not be opened ({error})") from None
        if not (load.errors and is_failure(error)):
            raise
    if load.errors:
        raise load.errors[0]


def read_through(location: str) -> list[str]:
    """Read both ends of each file at ``location``, and return their names. Raises OSError, unless one is just missing.

    This finds a lasting error that a library has hidden in some other way.
    """
    storage, root = storage_at(location)
    files = _files_at(storage, root)
    for path in files:
        with contextlib.suppress(FileNotFoundError), storage.opened(path) as file:
            file.read(_SAMPLED_BYTES)
            file.seek(max(0, file.seek(0, os.SEEK_END) - _SAMPLED_BYTES))
            file.read(_SAMPLED_BYTES)
    return sorted(path.removeprefix(root) for path in files)


def _names_present_file(error: FileNotFoundError, location: str) -> bool:
    missing = os.path.basename(str(error.filename or error))
    return missing in map(os.path.basename, _files_at(*storage_at(location)))


def _files_at(storage: Storage, path: str) -> list[str]:
    if storage.is_file(path):
        return [path]
    return [file for name in storage.names(path) for file in _files_at(storage, f"{path}/{name}")]


def _watched(stock: Callable[..., Any], strict: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """Return a replacement for a function whose first argument may be a path."""

    @functools.wraps(stock)
    def call(*args: Any, **kwargs: Any) -> Any:
        load = _current.load
        if load is None or not (args and load.concerns(args[0])):
            return stock(*args, **kwargs)
        return load.ask(lambda: (strict or stock)(*args, **kwargs), args[0])

    return call


def _watched_metadata(stock: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(stock)  # torch looks at the signature.
    def read_metadata(reader: Any, *args: Any, **kwargs: Any) -> Any:
        def read() -> Any:
            try:
                return stock(reader, *args, **kwargs)
            except MemoryError:
                with reader.fs.create_stream(reader.fs.concat_path(reader.path, ".metadata"), "rb") as file:
                    if _is_pickle(file.read()):
                        raise
            raise pickle.UnpicklingError("the metadata is not a pickle")

        load = _current.load
        return stock(reader, *args, **kwargs) if load is None else load.ask(read, "the checkpoint's metadata")

    return read_metadata


def _checked(stock: Callable[..., Any]) -> Callable[..., Any]:
    """Return a ``torch.load`` that does not blame the memory for garbage, which may claim any length."""

    @functools.wraps(stock)
    def load(*args: Any, **kwargs: Any) -> Any:
        try:
            return stock(*args, **kwargs)
        except MemoryError:
            if _current.load is None or not args or zipfile.is_zipfile(args[0]):
                raise
        raise pickle.UnpicklingError("the data is not in torch's format")

    return load


def _is_pickle(data: bytes) -> bool:
    try:
        for _ in pickletools.genops(data):
            pass
    except ValueError:
        return False
    return True
