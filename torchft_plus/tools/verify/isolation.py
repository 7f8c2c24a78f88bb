"""Gives a process a copy-on-write view of all file systems, so that it reads the user's files and changes none. Linux only.

The view is a tree of overlay mounts in a private mount namespace. What the process writes ends up in their upper layers,
which is also how its output is found. Nothing has to be undone, however the process ends.
"""

from __future__ import annotations

import ctypes
import os
import re
import stat
import struct
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

from lighthouse.common import ownership, strict_paths

_NEW_MOUNTS = 0x20000
_NEW_USERS = 0x10000000
_BIND = 0x1000
_RECURSIVE = 0x4000
_PRIVATE = 0x40000
_MOUNT_SETATTR = 442
_AT_CWD = -100
_AT_RECURSIVE = 0x8000
_READ_ONLY = 1
_KERNEL = (Path("/proc"), Path("/sys"), Path("/dev"))
_SHARED_MEMORY = Path("/dev/shm")
_SOCKETS = Path("/run")
_SAFE_TYPES = frozenset(
    [
        "btrfs",
        "erofs",
        "ext2",
        "ext3",
        "ext4",
        "f2fs",
        "nfs",
        "nfs4",
        "overlay",
        "rootfs",
        "squashfs",
        "tmpfs",
        "xfs",
        "zfs",
    ]
)
"""The file systems that may be a layer. Others are never tried: an overlay on GPFS can crash the kernel."""
_MOST_ENTRIES = 2_000
"""A folder on another file system stays read-only if it has more entries, because each one takes a mount."""
_libc = ctypes.CDLL(None, use_errno=True)


def enter(layers: Path, shared: Path, hidden: Sequence[Path], wanted: Sequence[Path]) -> None:
    """Move this process, which must have one thread, into the view. All paths are absolute and without links.

    Args:
        layers: a new folder for what is written.
        shared: the one folder in which writes are real.
        hidden: files that are absent from the view, and folders that are empty in it.
        wanted: folders in which the process is likely to write. A user namespace cannot write below a folder that belongs
            to another user or group unless it is named here.

    Raises:
        OSError: this machine does not allow it.
    """
    folder = os.getcwd()
    folders = [path for path in hidden if strict_paths.is_dir(path)]
    view = _View(layers, hidden, [path for path in wanted if strict_paths.is_dir(path)], _unshare())
    view.mirror(Path("/"))
    for path in (*folders, shared):
        view.inside(path).mkdir(parents=True, exist_ok=True)
    for path in hidden:
        inside = view.inside(path)
        if strict_paths.is_file(inside) or any(map(strict_paths.is_file, strict_paths.rglob(inside, "*"))):
            raise OSError(f"{path} is on a file system on which it cannot be hidden")
    _mount(shared, view.inside(shared), flags=_BIND)
    os.chroot(view.root)
    os.chdir(folder)


def written(layers: Path) -> Iterator[tuple[Path, Path]]:
    """Yield each file or link that was written in the view: its path there, and where it is stored."""
    for layer in sorted(strict_paths.glob(layers, "*/source")):
        source = Path(os.fsdecode(layer.read_bytes()))
        upper = layer.with_name("upper")
        for parent, folders, names in os.walk(upper):
            for path in (Path(parent, name) for name in (*folders, *names)):
                if strict_paths.is_symlink(path) or strict_paths.is_file(path):
                    yield source / path.relative_to(upper), path


def remove(layers: Path) -> None:
    """Delete the layers of a process that has ended."""
    # overlayfs creates a folder without permissions in each of its work directories.
    for work in layers.glob("*/work/work"):
        work.chmod(0o700)
    ownership.remove_own(layers, within=layers)


class _View:
    def __init__(self, layers: Path, hidden: Sequence[Path], wanted: Sequence[Path], options: str) -> None:
        self._layers = layers
        self._wanted = wanted
        self._options = options
        self._hidden = [path for path in hidden if not any(folder in path.parents for folder in hidden)]
        self.root = layers / "root"
        self.root.mkdir(parents=True)
        self._count = 0
        lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
        self._mounts = dict(map(_mount_and_type, lines))
        if (kind := self._type_of(layers)) not in _SAFE_TYPES:
            raise OSError(
                f"{layers.parent} is on a file system of type {kind}, which is not known to support overlays"
            )

    def inside(self, path: Path) -> Path:
        return self.root / path.relative_to("/")

    def mirror(self, source: Path) -> None:
        """Mount the view of ``source`` and all below it. What cannot have an overlay becomes read-only."""
        if self._is_hidden(source) or not os.path.exists(source):
            return
        if source in _KERNEL:
            _mount(source, self.inside(source), flags=_BIND | _RECURSIVE)
            if source == _SHARED_MEMORY.parent:
                self._replace_shared_memory()
            return
        below = [mount for mount in {*self._mounts, *_KERNEL, _SOCKETS} if source in mount.parents]
        # A socket cannot be reached through an overlay.
        is_closed = source == _SOCKETS or not (strict_paths.is_dir(source) and os.access(source, os.X_OK))
        if is_closed or (not below and os.statvfs(source).f_flag & os.ST_RDONLY):
            self._read_only(source)
            return
        if self._type_of(source) in _SAFE_TYPES and self._has_overlaid(source):
            children = [mount for mount in below if not any(other in mount.parents for other in below)]
        elif below or self._leads_to_output(source):
            children = self._overlay_entries(source, below)
        else:
            children = []
            self._read_only(source)
        for child in sorted(children):
            self.mirror(child)

    def _type_of(self, path: Path) -> str:
        return next(
            (self._mounts[mount] for mount in (path, *path.parents) if mount in self._mounts), "unknown"
        )

    def _has_overlaid(self, source: Path) -> bool:
        """Try to mount an overlay. In a user namespace, a folder with mounts below it cannot be a layer."""
        try:
            self._overlay(source, source)
        except OSError:
            return False
        return True

    def _leads_to_output(self, source: Path) -> bool:
        if not any(path.is_relative_to(source) for path in (*self._wanted, *self._hidden)):
            return False
        return os.access(source, os.R_OK) and len(os.listdir(source)) <= _MOST_ENTRIES

    def _overlay_entries(self, source: Path, below: list[Path]) -> list[Path]:
        """Let a folder that cannot be a layer take new entries. Use placeholders for its own, and return their paths."""
        names = {mount.relative_to(source).parts[0] for mount in below}
        names.update(os.listdir(source) if os.access(source, os.R_OK) else ())
        lower = self._layers / f"entries-{self._count}"
        lower.mkdir()
        for name in names:
            if os.path.islink(source / name):
                (lower / name).symlink_to(os.readlink(source / name))
            elif os.path.isdir(source / name):
                (lower / name).mkdir()
            elif os.path.exists(source / name):
                (lower / name).touch()
        self._overlay(source, lower)
        return [source / name for name in names if not os.path.islink(source / name)]

    def _overlay(self, source: Path, lower: Path) -> None:
        self._count += 1
        layer = self._layers / str(self._count)
        upper = layer / "upper"
        work = layer / "work"
        upper.mkdir(parents=True)
        work.mkdir()
        for path in (*self._wanted, *(hidden.parent for hidden in self._hidden if os.path.lexists(hidden))):
            if source in path.parents and not self._is_hidden(path):
                (upper / path.relative_to(source)).mkdir(parents=True, exist_ok=True)
        for path in self._hidden:
            if source in path.parents and os.path.lexists(path):
                os.mknod(upper / path.relative_to(source), stat.S_IFCHR, 0)  # This marks it as deleted.
        with ExitStack() as stack:
            options = [self._options]
            for key, path in (("lowerdir", lower), ("upperdir", upper), ("workdir", work)):
                descriptor = os.open(path, os.O_PATH)  # A path could have commas or colons.
                stack.callback(os.close, descriptor)
                options.append(f"{key}=/proc/self/fd/{descriptor}")
            _mount("overlay", self.inside(source), "overlay", options=",".join(options))
        (layer / "source").write_bytes(os.fsencode(source))

    def _read_only(self, source: Path) -> None:
        target = self.inside(source)
        attributes = struct.pack("4Q", _READ_ONLY, 0, 0, 0)
        _mount(source, target, flags=_BIND | _RECURSIVE)
        arguments = (
            _AT_CWD,
            os.fsencode(target),
            _AT_RECURSIVE,
            attributes,
            ctypes.c_size_t(len(attributes)),
        )
        _check(_libc.syscall(ctypes.c_long(_MOUNT_SETATTR), *arguments), f"making {source} read-only")

    def _replace_shared_memory(self) -> None:
        """Shared memory must stay in memory. Its folders, which may hold data sets, remain readable."""
        if _SHARED_MEMORY.is_dir() and not _SHARED_MEMORY.is_symlink():
            _mount("tmpfs", self.inside(_SHARED_MEMORY), "tmpfs")
            for path in _SHARED_MEMORY.iterdir():
                if path.is_dir() and not (path.is_symlink() or self._is_hidden(path)):
                    self.inside(path).mkdir()
                    self._read_only(path)

    def _is_hidden(self, path: Path) -> bool:
        return any(path.is_relative_to(hidden) for hidden in self._hidden)


def _mount_and_type(line: bytes) -> tuple[Path, str]:
    """Read a line of ``/proc/self/mountinfo``."""
    name = re.sub(rb"\\(\d{3})", lambda code: bytes([int(code[1], 8)]), line.split()[4])
    return Path(os.fsdecode(name)), line.partition(b" - ")[2].split()[0].decode(errors="replace")


def _unshare() -> str:
    """Enter a mount namespace, within a user namespace if that takes privileges. Return the options for overlays."""
    user = os.geteuid()
    group = os.getegid()
    options = "index=off,metacopy=off"
    if _libc.unshare(_NEW_MOUNTS) != 0:
        _check(_libc.unshare(_NEW_USERS | _NEW_MOUNTS), "creating a user namespace")
        for name, text in (
            ("setgroups", "deny"),
            ("uid_map", f"{user} {user} 1"),
            ("gid_map", f"{group} {group} 1"),
        ):
            Path("/proc/self", name).write_text(text)
    if Path("/proc/self/uid_map").read_text().split() != ["0", "0", str(2**32 - 1)]:
        options += ",userxattr"
    _mount("none", Path("/"), flags=_RECURSIVE | _PRIVATE)
    return options


def _mount(source: Path | str, target: Path, kind: str = "", flags: int = 0, options: str = "") -> None:
    names = map(os.fsencode, (source, target, kind))
    _check(_libc.mount(*names, ctypes.c_ulong(flags), options.encode()), f"mounting {source}")


def _check(result: int, action: str) -> None:
    if result != 0:
        raise OSError(f"{action} failed: {os.strerror(ctypes.get_errno())}")
