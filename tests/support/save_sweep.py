"""Interrupts a save at each of its file operations, by a death and by a full disk, and checks what is left.

An operation is a call that changes or syncs a file or folder. A write is two operations, with a short file between them.
A death is a copy of the folder from just before an operation, so no handler has cleaned it up.

Each save fills its tensors with a number of its own, the stamp. A mix of two saves has two stamps.
"""

import builtins
import errno
import io
import os
import re
import shutil
import tempfile
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch

from torchft_plus.core.manager.job.services import job_of

OLDEST = 1
OLD = 2
NEW = 3
TIMEOUT = timedelta(hours=1)
"""For the Managers. A sweep runs between two steps, and must not count as a hang."""
_UUID = re.compile("[0-9a-f]{32}")
_CLAIMS = re.compile(r".*/\.torchft_plus/(owner|leaver-[0-9-]+)(/.*)?")
"""A thread of the owner writes these at any time, and they are no part of a save."""
_MONTH_NS = 30 * 86400 * 10**9


class WrongCheckpoint(AssertionError):
    """A checkpoint is lost, incomplete, or a mix of two saves."""


@torch.no_grad()
def put_stamp(model, optimizer, stamp):
    for parameter in model.parameters():
        parameter.fill_(stamp)
        optimizer.state[parameter]["exp_avg"].fill_(stamp)


def stamp_of(*tensors):
    stamps = {value for tensor in tensors for value in tensor.flatten().tolist()}
    if len(stamps) != 1:
        raise WrongCheckpoint(f"the checkpoint mixes the saves {sorted(stamps)}")
    return stamps.pop()


def run_now(function):
    """Stand in for ``start_reading``, without a thread."""
    future = Future()
    try:
        future.set_result(function())
    except OSError as error:
        future.set_exception(error)
    return future


class Tree:
    """A copy of a folder in memory. ``contents`` has the bytes of each file, and None for each folder."""

    def __init__(self, root):
        self.contents = {}
        self._root = root
        self._changed_ns = {}
        self._add(root)

    def _add(self, folder):
        for entry in list(os.scandir(folder)):
            if _CLAIMS.fullmatch(entry.path):
                continue
            self._changed_ns[entry.path] = entry.stat().st_mtime_ns
            if entry.is_dir():
                self.contents[entry.path] = None
                self._add(entry.path)
            else:
                with io.FileIO(entry.path) as file:
                    self.contents[entry.path] = file.readall()

    def restore(self):
        """Put the copy back, a month older, so that a dead writer's files count as abandoned."""
        present = Tree(self._root).contents
        for path, content in reversed(present.items()):
            if (path, content) not in self.contents.items():
                remove = os.rmdir if content is None else os.unlink
                remove(path)
        for path, content in self.contents.items():
            if (path, content) in present.items():
                continue
            if content is None:
                os.mkdir(path)
            else:
                Path(path).write_bytes(content)
        for path, changed_ns in self._changed_ns.items():
            os.utime(path, ns=(changed_ns, changed_ns - _MONTH_NS))


@contextmanager
def intercepted(root, before, native_writers):
    """Call ``before(name, paths)`` ahead of each operation in ``root``. If it raises, the operation fails."""
    stock_open = io.open

    def resolve(path, dir_fd=None):
        if isinstance(path, int):
            return os.readlink(f"/proc/self/fd/{path}")
        return os.path.abspath(path if dir_fd is None else os.path.join(resolve(dir_fd), path))

    def is_inside(path):
        return f"{path}/".startswith(f"{root}/") and not _CLAIMS.fullmatch(path)

    def announced(name, path_count):
        stock = getattr(os, name)

        def call(*args, **kwargs):
            paths = [resolve(path, kwargs.get("dir_fd")) for path in args[:path_count]]
            if not is_inside(paths[-1]) or (name == "mkdir" and os.path.isdir(paths[0])):
                return stock(*args, **kwargs)
            if name == "rename" and not is_inside(paths[0]):  # On a cluster, /tmp is another file system.
                raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
            before(name, paths)
            return stock(*args, **kwargs)

        return call

    class File(io.FileIO):
        def write(self, data):
            data = bytes(data)
            before("write", [self.name])
            half = super().write(data[: len(data) // 2])
            before("write the rest of", [self.name])
            return half + super().write(data[half:])

    def open_file(file, mode="r", *args, **kwargs):
        if mode in ("r", "rb") or isinstance(file, int) or not is_inside(resolve(file)):
            return stock_open(file, mode, *args, **kwargs)
        before("create", [resolve(file)])
        buffered = io.BufferedWriter(File(resolve(file), mode), 1 << 20)
        return buffered if "b" in mode else io.TextIOWrapper(buffered, "utf-8")

    def through_python(stock):
        def write(content, path, *args, **kwargs):
            if not isinstance(path, str | Path):
                stock(content, path, *args, **kwargs)
                return
            copy = Path(scratch, Path(path).name)
            stock(content, str(copy), *args, **kwargs)
            Path(path).write_bytes(copy.read_bytes())

        return write

    with tempfile.TemporaryDirectory() as scratch, pytest.MonkeyPatch.context() as patch:
        for name in ("mkdir", "rmdir", "remove", "unlink", "fsync"):
            patch.setattr(os, name, announced(name, 1))
        for name in ("rename", "replace", "link"):
            patch.setattr(os, name, announced(name, 2))
        for module, name in native_writers:
            patch.setattr(module, name, through_python(getattr(module, name)))
        patch.setattr(builtins, "open", open_file)
        patch.setattr(io, "open", open_file)
        patch.setattr(shutil, "_USE_CP_SENDFILE", False)
        patch.setattr(tempfile, "tempdir", scratch)
        yield


class Sweep:
    """A front end's way to save into ``root`` and to resume from it. ``manager`` is that of the writer's rank 0."""

    native_writers = ()
    """As (module, name), the functions ``write(content, path)`` that open their file outside Python."""
    may_raise = False
    """Whether a failed save raises ``OSError``, as a last one does. Otherwise training must continue."""

    def __init__(self, root, manager):
        self.root = root
        self._events = []
        self._resumed = {}
        self._taken_over = set()
        self._kept_names = set()
        self._final_names = set()
        job_of(manager).events.listeners.append(lambda kind, _: self._events.append(kind))

    def save(self, stamp):
        """Save through the product. Return whether it told the caller that it has written, or None if it does not tell."""
        raise NotImplementedError

    def resume(self):
        """Let the product choose a checkpoint. Return the stamp that the format's own loader finds in it, or None."""
        raise NotImplementedError

    def take_over(self):
        """Repeat the save as another writer."""
        self.save(NEW)

    def move_on(self):
        """Make a later save, if only that removes what a dead writer has left."""

    def run(self, previous):
        """Sweep the save of ``NEW``. ``previous`` is the stamp from which the folder resumes before it, or None."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "fsync", lambda _: None)  # Only a power failure would show the difference.
            self._run(previous)

    def _run(self, previous):
        assert self.resume() == previous
        start = Tree(self.root)
        start.restore()
        deaths = self._record()
        saves = self._events.count("saved")
        assert saves and "not_saved" not in self._events
        end = Tree(self.root)
        self._kept_names = start.contents.keys() & end.contents.keys()
        assert self.resume() == NEW
        self.move_on()
        self._final_names = Tree(self.root).contents.keys()
        for index, (operation, tree, saved) in enumerate(deaths):
            place = f"operation {index} of {len(deaths)}: {operation}"
            with _noted(f"after a death before {place}"):
                self._check(tree, {NEW} if saved == saves else {previous, NEW})
            with _noted(f"after a failure of {place}"):
                start.restore()
                told = self._fail_at(index)
                is_saved = self._events.count("saved") == saves
                assert is_saved != ("not_saved" in self._events)
                assert told in (None, is_saved)
                self._check(Tree(self.root), {NEW} if is_saved else {previous, NEW})
        end.restore()
        print(f"swept {len(deaths)} operations")

    def _record(self):
        """Save. For each operation, return its description, the folder before it, and the saves reported by then."""
        deaths = []
        last_tree = Tree(self.root)
        last_paths = ()

        def note(name, paths):
            nonlocal last_tree, last_paths
            tree = Tree(self.root)
            for path, _ in tree.contents.items() ^ last_tree.contents.items():
                assert path.startswith(last_paths), f"an operation on {path} was not intercepted"
            last_tree = tree
            last_paths = tuple(paths)
            operation = " ".join([name, *(os.path.relpath(path, self.root) for path in paths)])
            deaths.append((operation, tree, self._events.count("saved")))

        self._events.clear()
        with intercepted(self.root, note, self.native_writers):
            self.save(NEW)
        note("end", [])
        return deaths[:-1]

    def _fail_at(self, index):
        seen = []

        def fail(name, paths):
            seen.append(paths)
            # A buffered file would try the write again when it is closed.
            is_retry = len(seen) > index and name == "write" and paths == seen[index]
            if len(seen) == index + 1 or is_retry:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), paths[-1])

        self._events.clear()
        told = False
        errors = [OSError] if self.may_raise else []
        with intercepted(self.root, fail, self.native_writers), suppress(*errors):
            told = self.save(NEW)
        assert len(seen) > index, "the save did not reach the operation"
        return told

    def _check(self, tree, allowed):
        """Many faults leave the same files. Resume once from each content, and take over once from each set of names."""
        key = frozenset((_UUID.sub("", path), content) for path, content in tree.contents.items())
        if key not in self._resumed:
            tree.restore()
            self._resumed[key] = self.resume()
        if self._resumed[key] not in allowed:
            raise WrongCheckpoint(f"the job resumes from save {self._resumed[key]}, and not from {allowed}")
        names = frozenset(path for path, _ in key)
        if names not in self._taken_over:
            self._taken_over.add(names)
            tree.restore()  # Resuming may repair the folder, but a writer that takes over does not resume.
            self._check_takeover()

    def _check_takeover(self):
        self._events.clear()
        self.take_over()
        assert "saved" in self._events and "not_saved" not in self._events, "the repeated save has failed"
        assert self.resume() == NEW, "the repeated save is not the newest"
        lost = self._kept_names - Tree(self.root).contents.keys()
        assert not lost, f"other files are lost: {sorted(lost)}"
        self.move_on()
        wrong = Tree(self.root).contents.keys() ^ self._final_names
        assert not wrong, f"left over or missing after the repeated save: {sorted(wrong)}"


@contextmanager
def _noted(text):
    try:
        yield
    except BaseException as error:
        error.add_note(text)
        raise
