"""Shared storage that lies to each host in its own way, within the test's process. ``netfs`` does that to real processes.

A thread without a mount sees the truth. Native code is not affected.
"""

import builtins
import collections
import errno
import io
import os
import threading
from contextlib import contextmanager

import pytest

from support.save_sweep import intercepted

READS = ("stat", "lstat", "listdir", "scandir", "open")
NEEDS_SPACE = ("create", "write", "write the rest of", "mkdir", "link")
_CACHED_FILES = (".json", ".metadata")


def error_of(number, path):
    return OSError(number, os.strerror(number), path)


class Mount:
    """One host's view. Its attributes may be changed at any time.

    Args:
        clock: returns the time by which the cache expires.
        cache_s: answers are remembered for so long, or until this host changes their folder.
        revalidates: opening a file or folder asks the server again, as NFS does by default. False is its ``nocto``.
    """

    def __init__(self, clock=lambda: 0, cache_s=0, revalidates=True):
        self.cache_s = cache_s
        self.revalidates = revalidates
        self.fault = lambda name, paths: None
        """Precedes each request that the cache cannot answer. It may raise or block."""
        self.requests = collections.Counter()
        """By the thread that has made them."""
        self._clock = clock
        self._cache = {}
        self._changed_at = {}

    def change(self, name, paths):
        """Precedes an operation that changes ``paths``."""
        self._ask(name, paths)
        for path in paths:
            self._changed_at[os.path.dirname(path)] = self._clock()
            self._forget(os.path.dirname(path))
            self._forget(path)

    def read(self, name, path, fetch):
        """Return the result of ``fetch``, or raise its error, now or as the cache remembers it."""
        is_cached = name in ("stat", "lstat") or (name in ("listdir", "contents") and not self.revalidates)
        expires_s, result = self._cache.get((path, name), (0, None))
        if not (is_cached and self._clock() < expires_s):
            self._ask("open" if name == "contents" else name, [path])
            if self.revalidates and name in ("listdir", "scandir"):
                self._forget(path)
            try:
                result = fetch()
            except (FileNotFoundError, NotADirectoryError) as error:
                result = error
            # Another thread of this host may be between ``change`` and its operation.
            is_changing = self._clock() in map(self._changed_at.get, (path, os.path.dirname(path)))
            if is_cached and self.cache_s and not is_changing:
                self._cache[path, name] = self._clock() + self.cache_s, result
        if isinstance(result, OSError):
            raise error_of(result.errno, path)
        return list(result) if isinstance(result, list) else result

    def _ask(self, name, paths):
        if name != "write the rest of":
            self.requests[threading.current_thread()] += 1
        self.fault(name, paths)

    def _forget(self, folder):
        for key in list(self._cache):
            if folder in (key[0], os.path.dirname(key[0])):
                self._cache.pop(key, None)


@contextmanager
def mounted(root, current):
    """Within the block, each operation in ``root`` goes through the ``Mount`` that ``current()`` returns, if any."""
    prefix = f"{root}/"

    def place_of(path):
        """Return the mount and the absolute path, or None if the operation is not ours."""
        if isinstance(path, str | os.PathLike) and (mount := current()) is not None:
            path = os.path.abspath(path)
            return (mount, path) if f"{path}/".startswith(prefix) else None
        return None

    def reading(name, stock):
        def call(path=".", *args, **kwargs):
            if kwargs.get("dir_fd") is not None or (place := place_of(path)) is None:
                return stock(path, *args, **kwargs)
            kind = name if kwargs.get("follow_symlinks", True) else "lstat"
            return place[0].read(kind, place[1], lambda: stock(path, *args, **kwargs))

        return call

    def opening(stock):
        def contents(path):
            with io.FileIO(path) as file:
                return file.readall()

        def call(file, mode="r", *args, **kwargs):
            if mode not in ("r", "rb") or (place := place_of(file)) is None:
                return stock(file, mode, *args, **kwargs)
            mount, path = place
            if mode == "rb" and path.endswith(_CACHED_FILES) and not mount.revalidates:
                return io.BytesIO(mount.read("contents", path, lambda: contents(path)))
            return mount.read("open", path, lambda: stock(file, mode, *args, **kwargs))

        return call

    def change(name, paths):
        if (mount := current()) is not None:
            mount.change(name, paths)

    with intercepted(root, change, ()), pytest.MonkeyPatch.context() as patch:
        for name in READS[:-1]:
            patch.setattr(os, name, reading(name, getattr(os, name)))
        open_file = opening(io.open)
        patch.setattr(builtins, "open", open_file)
        patch.setattr(io, "open", open_file)
        yield


@contextmanager
def mounted_by_thread(root):
    """Like ``mounted``. A thread has the mount in its attribute ``mount``, and passes it on to those that it starts."""

    def start(thread, stock=threading.Thread.start):
        thread.mount = mount_of_thread()
        stock(thread)

    with mounted(root, mount_of_thread), pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading.Thread, "start", start)
        yield


def mount_of_thread():
    return getattr(threading.current_thread(), "mount", None)


def failing(name, paths):
    """A ``Mount.fault`` of a mount that has gone stale."""
    raise error_of(errno.ESTALE, paths[-1])


def over_quota(name, paths):
    """A ``Mount.fault`` of a full quota."""
    if name in NEEDS_SPACE:
        raise error_of(errno.EDQUOT, paths[-1])
