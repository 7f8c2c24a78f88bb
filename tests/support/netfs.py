"""A network file system for real processes: one FUSE mount for each host, over one local folder.

It models a client's caches, latency, hangs and errors. It needs root and ``/dev/fuse``, so mark its tests with
``needs_fuse``. The mounts are in a mount namespace of their own, and end with the test's process.

    with netfs.serving(tmp_path / "shared") as server:
        mount = server.mount("a", cache_s=30)  # A process calls netfs.become_host(mount.path, server.folder).
        mount.fault = lambda operation, path: errno.EIO if operation == "read" else None
"""

import collections
import contextlib
import ctypes
import errno
import os
import resource
import signal
import socket
import stat
import struct
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

GROWS = ("create", "mkdir", "write", "symlink", "link")
"""The operations that a full quota refuses."""
CHANGES = (*GROWS, "setattr", "unlink", "rmdir", "rename", "replace")
"""The operations that a read-only mount refuses. The others are lookup, getattr, open, read, readdir and fsync."""

_DEVICE = "/dev/fuse"
_MAX_WRITE = 1 << 17
_ROOT = 1
_ATTRIBUTES = 0
_LISTING = 1
"""The keys of a node's cache, beside the names in a folder."""

# The numbers and layouts are those of linux/fuse.h and linux/mount.h.
_HANDLERS = {
    1: "lookup",
    3: "getattr",
    4: "setattr",
    5: "readlink",
    6: "symlink",
    9: "mkdir",
    10: "unlink",
    11: "rmdir",
    12: "rename",
    13: "link",
    14: "open",
    15: "read",
    16: "write",
    17: "statfs",
    18: "release",
    20: "fsync",
    26: "init",
    27: "opendir",
    28: "readdir",
    29: "releasedir",
    35: "create",
}
_UNANSWERED = (2, 36, 42)
"""FORGET, INTERRUPT and BATCH_FORGET."""
_REQUEST = struct.Struct("IIQQIIII")
_ATOMIC_TRUNCATION, _BIG_WRITES, _PARALLEL_LOOKUPS = 1 << 3, 1 << 5, 1 << 18
_SETS_MODE, _SETS_SIZE, _SETS_MTIME, _SETS_MTIME_TO_NOW = 1 << 0, 1 << 3, 1 << 5, 1 << 8
_MS_BIND, _MS_REC, _MS_PRIVATE = 1 << 12, 1 << 14, 1 << 18
_MNT_FORCE, _MNT_DETACH = 1, 2

_libc = ctypes.CDLL(None, use_errno=True)


def _has_fuse() -> bool:
    try:
        os.close(os.open(_DEVICE, os.O_RDWR))
    except OSError:
        return False
    return os.geteuid() == 0


needs_fuse = pytest.mark.skipif(not _has_fuse(), reason="this kernel has no /dev/fuse that we may mount")


class Server:
    """The storage. The test sees the truth in ``folder``."""

    def __init__(self, folder: Path, namespace: str) -> None:
        self.folder = folder
        self.mounts: dict[str, Mount] = {}
        self._namespace = namespace

    def mount(self, host: str, **behaviour) -> "Mount":
        """Mount the folder at ``host-HOST`` beside it. ``behaviour`` goes to ``Mount``."""
        path = self.folder.with_name(f"host-{host}")
        path.mkdir()
        path.with_suffix(".namespace").symlink_to(self._namespace)
        path.with_suffix(".hosts").write_text(f"{Path('/etc/hosts').read_text()}\n127.0.0.1 {path.name}\n")
        self.mounts[host] = Mount(self.folder, path, **behaviour)
        return self.mounts[host]


@contextlib.contextmanager
def serving(folder: Path) -> Iterator[Server]:
    """Serve ``folder``. Meanwhile this thread, and the threads and processes that it starts, see the mounts."""
    folder.mkdir(exist_ok=True)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # Each known file is held open.
    with open("/proc/thread-self/ns/mnt") as outside:
        os.unshare(os.CLONE_NEWNS)
        _mount("none", "/", flags=_MS_REC | _MS_PRIVATE)
        with open("/proc/thread-self/ns/mnt") as inside:
            server = Server(folder, f"/proc/{os.getpid()}/fd/{inside.fileno()}")
            try:
                yield server
            finally:
                for mount in server.mounts.values():
                    mount.close()
                _enter(outside.fileno())


def become_host(mount: str | Path, at: str | Path) -> None:
    """Give this thread, and what it starts, the host's name and its view of the storage at the path ``at``.

    The process need not descend from the test's, so it may come from a fork server.
    """
    mount = Path(mount).absolute()
    with open(mount.with_suffix(".namespace")) as namespace:
        _enter(namespace.fileno())
    os.unshare(os.CLONE_NEWNS | os.CLONE_NEWUTS)
    _mount(mount, at, flags=_MS_BIND)
    _mount(mount.with_suffix(".hosts"), "/etc/hosts", flags=_MS_BIND)
    socket.sethostname(mount.name)


def _enter(namespace: int) -> None:
    folder = os.getcwd()
    os.unshare(os.CLONE_FS)  # The kernel refuses a thread that shares its working folder.
    os.setns(namespace, os.CLONE_NEWNS)
    os.chdir(folder)


def _mount(source, target, kind: bytes | None = None, flags: int = 0, options: bytes | None = None) -> None:
    if _libc.mount(os.fsencode(source), os.fsencode(target), kind, ctypes.c_ulong(flags), options):
        raise OSError(ctypes.get_errno(), f"cannot mount {target}")


def _is_being_killed(pid: int) -> bool:
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return False
    pending = (int(line.split()[1], 16) for line in lines if line.startswith(("SigPnd", "ShdPnd")))
    return any(mask >> (signal.SIGKILL - 1) & 1 for mask in pending)


def _opened(handle: int) -> bytes:
    return struct.pack("QII", handle, 0, 0)


def _kind_of(entry: os.DirEntry) -> int:
    if entry.is_symlink():
        return stat.S_IFLNK
    return stat.S_IFDIR if entry.is_dir() else stat.S_IFREG


class Mount:
    """One host's mount, at ``path``. Its public attributes may be changed at any time."""

    def __init__(
        self,
        folder: Path,
        path: Path,
        cache_s: float = 0.0,
        revalidates: bool = True,
        delay_s: float = 0.0,
        is_bucket: bool = False,
    ) -> None:
        self.path = path
        self.cache_s = cache_s
        """For how long names, missing names, attributes and listings are remembered."""
        self.revalidates = revalidates
        """Whether each open asks the server again, as NFS does by default. False is NFS's ``nocto``."""
        self.delay_s = delay_s
        """The time of each request that the cache cannot answer."""
        self.is_bucket = is_bucket
        """Whether a file can only be written whole, and has no second name."""
        self.hangs = False
        """Requests wait. As on a hard NFS mount, only SIGKILL ends the wait."""
        self.fault: Callable[[str, str], int | None] = lambda operation, path: None
        """Returns the errno with which a request fails, or None."""
        self.requests: collections.Counter[str] = collections.Counter()
        """The requests that have reached the server, by operation."""
        self._nodes = {_ROOT: os.open(folder, os.O_PATH)}
        """By inode number. An open file's number is not reused."""
        self._listings: dict[int, list[tuple[int, bytes, int]]] = {}
        self._cache: dict[int, dict] = {}
        self._caller = threading.local()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._idle_threads = 0
        self._device = os.open(_DEVICE, os.O_RDWR)
        options = f"fd={self._device},rootmode=40000,user_id=0,group_id=0,allow_other"
        _mount("netfs", path, b"fuse", options=options.encode())
        self._add_thread()

    def close(self) -> None:
        """Unmount. A process that still uses the mount gets errors."""
        self.hangs = False
        _libc.umount2(os.fsencode(self.path), _MNT_FORCE | _MNT_DETACH)
        for thread in self._threads:
            thread.join(30)
        for descriptor in (self._device, *self._nodes.values()):
            os.close(descriptor)

    def _add_thread(self) -> None:
        self._idle_threads += 1
        thread = threading.Thread(target=self._serve, name="netfs", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _serve(self) -> None:
        while True:
            try:
                request = os.read(self._device, _MAX_WRITE + 4096)
            except FileNotFoundError:  # The request was withdrawn.
                continue
            except OSError:  # Unmounted.
                return
            with self._lock:  # A request that hangs must not hold up the others.
                self._idle_threads -= 1
                if not self._idle_threads:
                    self._add_thread()
            self._answer(request)
            with self._lock:
                self._idle_threads += 1

    def _answer(self, request: bytes) -> None:
        _, code, number, node, _, _, self._caller.pid, _ = _REQUEST.unpack_from(request)
        if code in _UNANSWERED:
            return
        status, reply = -errno.ENOSYS, b""
        if code in _HANDLERS:
            handler = getattr(self, f"_on_{_HANDLERS[code]}")
            try:
                status, reply = 0, handler(node, request[_REQUEST.size :]) or b""
            except OSError as error:
                status = -error.errno
        with contextlib.suppress(OSError):  # The caller may be gone.
            os.write(self._device, struct.pack("IiQ", 16 + len(reply), status, number) + reply)

    def _ask(self, operation: str, node: int, name: bytes = b"") -> None:
        """Make one round trip to the server."""
        while self.hangs:
            time.sleep(0.2)
            if _is_being_killed(self._caller.pid):
                raise OSError(errno.EINTR, "killed")
        self.requests[operation] += 1
        if self.delay_s and operation not in ("read", "write"):  # Data is read ahead and written behind.
            time.sleep(self.delay_s)
        path = os.path.join(os.readlink(self._path_of(node)), os.fsdecode(name)).rstrip("/")
        if number := self.fault(operation, path):
            raise OSError(number, operation)

    def _path_of(self, node: int) -> str:
        return f"/proc/self/fd/{self._nodes[node]}"

    def _remembered(self, node: int, key: int | bytes, fetch: Callable):
        known = self._cache.setdefault(node, {})
        entry = known.get(key)
        if entry is None or time.monotonic() > entry[0] + self.cache_s:
            entry = known[key] = (time.monotonic(), fetch())
        return entry[1]

    def _attributes(self, node: int, fresh: bool = False) -> bytes:
        """Return a ``fuse_attr``. ``fresh`` attributes have come with the reply to another request."""

        def fetch():
            if not fresh:
                self._ask("getattr", node)
            return os.fstat(self._nodes[node])

        if fresh:
            self._cache.get(node, {}).pop(_ATTRIBUTES, None)
        found = self._remembered(node, _ATTRIBUTES, fetch)
        times = (found.st_atime_ns, found.st_mtime_ns, found.st_ctime_ns)
        return struct.pack(
            "6Q10I",
            *(found.st_ino, found.st_size, found.st_blocks),
            *(time_ns // 10**9 for time_ns in times),
            *(time_ns % 10**9 for time_ns in times),
            *(found.st_mode, max(1, found.st_nlink), found.st_uid, found.st_gid, 0, _MAX_WRITE, 0),
        )

    def _find(self, parent: int, name: bytes) -> int | None:
        try:
            handle = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self._nodes[parent])
        except FileNotFoundError:
            return None
        node = os.fstat(handle).st_ino
        if self._nodes.setdefault(node, handle) != handle:
            os.close(handle)
        self._attributes(node, fresh=True)
        return node

    def _entry(self, node: int) -> bytes:
        """Return a ``fuse_entry_out`` that the kernel may not keep, so that all caching is ours."""
        return struct.pack("4Q2I", node, 0, 0, 0, 0, 0) + self._attributes(node, fresh=not self.cache_s)

    def _note_own_change(self, parent: int, name: bytes) -> bytes:
        if self.revalidates:
            self._refresh(parent)
        known = self._cache.setdefault(parent, {})
        known.pop(_LISTING, None)
        node = self._find(parent, name)
        known[name] = (time.monotonic(), node)
        return self._entry(node) if node else b""

    def _refresh(self, node: int) -> None:
        """Forget what is known of a file or folder, if another host has changed it."""
        known = self._cache.get(node, {}).get(_ATTRIBUTES)
        if known is None or known[1].st_mtime_ns != os.fstat(self._nodes[node]).st_mtime_ns:
            self._cache.pop(node, None)
        self._attributes(node, fresh=True)

    def _revalidate(self, node: int) -> None:
        if self.cache_s and not self.revalidates:
            return
        self._ask("open", node)
        if os.fstat(self._nodes[node]).st_nlink == 0:
            for known in list(self._cache.values()):
                for name in [name for name, entry in list(known.items()) if entry[1] == node]:
                    known.pop(name, None)
            raise OSError(errno.ESTALE, "replaced")  # The kernel then looks the path up again.
        self._refresh(node)

    def _change(self, operation: str, parent: int, name: bytes, action: Callable[[], object]) -> bytes:
        self._ask(operation, parent, name)
        try:
            action()
        finally:
            entry = self._note_own_change(parent, name)
        return entry

    def _on_init(self, node, body):
        flags = _ATOMIC_TRUNCATION | _BIG_WRITES | _PARALLEL_LOOKUPS
        return struct.pack("IIIIHHIIHH32x", 7, 31, _MAX_WRITE, flags, 16, 12, _MAX_WRITE, 1, 32, 0)

    def _on_lookup(self, parent, body):
        name = body[:-1]

        def fetch():
            self._ask("lookup", parent, name)
            return self._find(parent, name)

        node = self._remembered(parent, name, fetch)
        if node is None:
            raise OSError(errno.ENOENT, "absent")
        return self._entry(node)

    def _on_getattr(self, node, body):
        return bytes(16) + self._attributes(node)

    def _on_setattr(self, node, body):
        self._ask("setattr", node)
        sets, _, _, size, _, _, mtime_s, _, _, mtime_ns, _, mode = struct.unpack_from("II6Q4I", body)
        path = self._path_of(node)
        if sets & _SETS_MODE:
            os.chmod(path, mode)
        if sets & _SETS_SIZE:
            os.truncate(path, size)
        if sets & _SETS_MTIME_TO_NOW:
            os.utime(path)
        elif sets & _SETS_MTIME:
            os.utime(path, ns=(mtime_s * 10**9 + mtime_ns,) * 2)
        return bytes(16) + self._attributes(node, fresh=True)

    def _on_readlink(self, node, body):
        return os.readlink(b"", dir_fd=self._nodes[node])

    def _on_symlink(self, parent, body):
        name, target, _ = body.split(b"\0")
        folder = self._nodes[parent]
        return self._change("symlink", parent, name, lambda: os.symlink(target, name, dir_fd=folder))

    def _on_mkdir(self, parent, body):
        (mode,) = struct.unpack_from("I", body)
        name = body[8:-1]
        return self._change("mkdir", parent, name, lambda: os.mkdir(name, mode, dir_fd=self._nodes[parent]))

    def _on_unlink(self, parent, body):
        name = body[:-1]
        self._change("unlink", parent, name, lambda: os.unlink(name, dir_fd=self._nodes[parent]))

    def _on_rmdir(self, parent, body):
        name = body[:-1]
        self._change("rmdir", parent, name, lambda: os.rmdir(name, dir_fd=self._nodes[parent]))

    def _on_rename(self, parent, body):
        (new_parent,) = struct.unpack_from("Q", body)
        old, new, _ = body[8:].split(b"\0")
        replaces = os.path.lexists(f"{self._path_of(new_parent)}/{os.fsdecode(new)}")
        folders = {"src_dir_fd": self._nodes[parent], "dst_dir_fd": self._nodes[new_parent]}
        operation = "replace" if replaces else "rename"
        self._change(operation, new_parent, new, lambda: os.rename(old, new, **folders))
        self._note_own_change(parent, old)

    def _on_link(self, parent, body):
        if self.is_bucket:
            raise OSError(errno.ENOTSUP, "link")
        source = self._path_of(struct.unpack_from("Q", body)[0])
        name = body[8:-1]
        options = {"dst_dir_fd": self._nodes[parent], "follow_symlinks": True}
        return self._change("link", parent, name, lambda: os.link(source, name, **options))

    def _on_create(self, parent, body):
        flags, mode = struct.unpack_from("II", body)
        flags = flags & ~os.O_ACCMODE | os.O_RDWR | os.O_CREAT
        name = body[16:-1]
        handles = []

        def create():
            handles.append(os.open(name, flags, mode, dir_fd=self._nodes[parent]))

        return self._change("create", parent, name, create) + _opened(handles[0])

    def _on_open(self, node, body):
        self._revalidate(node)
        flags = struct.unpack_from("I", body)[0] & (os.O_ACCMODE | os.O_APPEND | os.O_TRUNC)
        path = self._path_of(node)
        if flags & os.O_ACCMODE:  # A read-only mount refuses the open, and not only the write.
            operation = "write" if flags & os.O_TRUNC else "setattr"
            if self.fault(operation, os.readlink(path)) == errno.EROFS:
                raise OSError(errno.EROFS, operation)
            if self.is_bucket and not flags & os.O_TRUNC:
                raise OSError(errno.ENOTSUP, operation)
        handle = os.open(path, flags)
        if flags & os.O_TRUNC:
            self._attributes(node, fresh=True)
        return _opened(handle)

    def _on_read(self, node, body):
        handle, offset, size = struct.unpack_from("QQI", body)
        self._ask("read", node)
        return os.pread(handle, size, offset)

    def _on_write(self, node, body):
        handle, offset, size = struct.unpack_from("QQI", body)
        grows = offset + size > os.fstat(handle).st_size
        self._ask("write" if grows else "setattr", node)
        if self.is_bucket and offset != os.fstat(handle).st_size:
            raise OSError(errno.ENOTSUP, "write")
        written = os.pwrite(handle, body[40 : 40 + size], offset)
        self._attributes(node, fresh=True)
        return struct.pack("II", written, 0)

    def _on_fsync(self, node, body):
        self._ask("fsync", node)

    def _on_release(self, node, body):
        os.close(struct.unpack_from("Q", body)[0])

    def _on_statfs(self, node, body):
        return struct.pack("5Q4I24x", *[1 << 30] * 5, 4096, 255, 4096, 0)

    def _on_opendir(self, node, body):
        def fetch():
            self._ask("readdir", node)
            with os.scandir(self._path_of(node)) as entries:
                return [(entry.inode(), os.fsencode(entry.name), _kind_of(entry)) for entry in entries]

        self._revalidate(node)
        listing = list(self._remembered(node, _LISTING, fetch))
        self._listings[id(listing)] = listing
        return _opened(id(listing))

    def _on_readdir(self, node, body):
        handle, offset, size = struct.unpack_from("QQI", body)
        reply = b""
        for position, (inode, name, kind) in enumerate(self._listings[handle][offset:], offset + 1):
            padding = bytes(-len(name) % 8)
            entry = struct.pack("QQII", inode, position, len(name), kind >> 12) + name + padding
            if len(reply) + len(entry) > size:
                break
            reply += entry
        return reply

    def _on_releasedir(self, node, body):
        self._listings.pop(struct.unpack_from("Q", body)[0], None)
