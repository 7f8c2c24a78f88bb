"""Logs on a bucket's mount, which stores only whole files: it refuses appends, or uploads a file only when that is closed."""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import re
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.io_queue import IoQueue

logger = logging.getLogger(__name__)

_UPLOAD_EVERY_S = 10.0
"""The interval for each log. It exceeds the delay of rclone's cache, which never uploads a file that keeps changing."""
_PAUSES_PER_UPLOAD = 10
"""A large log is uploaded less often: the pause is at least this many times as long as its upload."""
_POLL_S = 0.2
_UPLOADS_AT_CLOSE = re.compile(r"rclone|gcsfuse|blobfuse|s3fs|geesefs")
"""These accept appends in a local cache, so only their names show what they are."""
_REFUSALS = (errno.ENOTSUP, errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EINVAL, errno.ESPIPE, errno.EBADF)
_is_bucket: dict[int, bool] = {}
"""By device."""


def is_on_bucket(path: Path) -> bool:
    """Return whether ``path``, which need not exist yet, is on a bucket's mount. False if the storage does not show that."""
    with contextlib.suppress(OSError):
        for folder in (path.absolute(), *path.absolute().parents):
            if os.path.isdir(folder):
                device = folder.stat().st_dev
                if device not in _is_bucket:
                    _is_bucket[device] = _examine(folder, device)
                return _is_bucket[device]
    return False


def _examine(folder: Path, device: int) -> bool:
    mounts = Path("/proc/self/mountinfo").read_text(errors="replace")
    number = f"{os.major(device)}:{os.minor(device)}"
    # The file system's type and source follow the dash.
    fuse = re.search(rf"^\d+ \d+ {number} .* - (fuse(?:\.\S+)? \S*)", mounts, re.MULTILINE)
    return fuse is not None and bool(_UPLOADS_AT_CLOSE.search(fuse[1]) or _refuses_changes(folder))


def _refuses_changes(folder: Path) -> bool:
    """Try an append and a random write. Raises OSError if the storage fails for another reason."""
    probe = folder / f"{ownership.OWN_FOLDER}-{uuid.uuid4().hex}"
    try:
        probe.write_bytes(b"probe")
        try:
            for mode in ("ab", "r+b"):
                with probe.open(mode, buffering=0) as file:
                    file.write(b"x")
        except OSError as error:
            if error.errno not in _REFUSALS:
                raise
            return True
        return False
    finally:
        with contextlib.suppress(OSError):
            ownership.remove_own(probe)


@dataclass(slots=True)
class _Pending:
    """What a log still lacks."""

    limit_bytes: int
    data: bytearray = field(default_factory=bytearray)
    first: float = math.inf
    """The number of its oldest append that is not uploaded. Infinite if there is none."""
    due_s: float = 0.0
    error: str = ""
    """Why the last upload has failed."""


class _Uploads:
    """Rewrites this process's logs in turn. Each keeps its new data in memory until then."""

    def __init__(self) -> None:
        self._io_queue = IoQueue("log uploader")
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        self._logs: dict[Path, _Pending] = {}
        self._appends = 0
        self._has_timer = False
        self._waiting: deque[tuple[int, Callable[[], None]]] = deque(maxlen=100_000)

    def append(self, path: Path, data: bytes, limit_bytes: int) -> str:
        """Return why ``data`` is dropped, or an empty string."""
        with self._lock:
            if not self._has_timer:
                with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits.
                    threading.Thread(target=self._keep_time, name="log upload timer", daemon=True).start()
                    self._has_timer = True
            log = self._logs.setdefault(path, _Pending(limit_bytes))
            if log.data and len(log.data) + len(data) > limit_bytes:
                return log.error or "the bucket did not keep up"
            self._appends += 1
            log.data += data
            log.first = min(log.first, self._appends)
            return ""

    def start(self, path: Path) -> None:
        self._io_queue.submit(partial(self._upload, path), always=True)

    def call_when_done(self, callback: Callable[[], None]) -> None:
        with self._lock:
            self._waiting.append((self._appends, callback))
            self._call_waiting()

    def _keep_time(self) -> None:
        """A log that has been quiet comes first, because the launcher's own matters most to its successor."""
        while True:
            with self._lock:
                dues = [(log.due_s, path) for path, log in self._logs.items() if log.first < math.inf]
                if not dues:
                    self._has_timer = False
                    return
            if min(dues)[0] <= time.monotonic():
                self.start(min(dues)[1])
                self._io_queue.flush(math.inf)
            else:
                time.sleep(_POLL_S)

    def _upload(self, path: Path) -> None:
        with self._lock:
            log = self._logs[path]
            if log.first == math.inf:
                return
            data = bytes(log.data)
            appends = self._appends
        began_s = time.monotonic()
        try:
            _rewrite(path, data, log.limit_bytes)
        except OSError as error:
            if not log.error:
                logger.warning("%s cannot be uploaded at present: %s", path, error)
            log.error = error.strerror or str(error)
        else:
            with self._lock:
                log.error = ""
                del log.data[: len(data)]
                log.first = appends + 1 if log.data else math.inf
                self._call_waiting()
        ended_s = time.monotonic()
        log.due_s = ended_s + max(_UPLOAD_EVERY_S, _PAUSES_PER_UPLOAD * (ended_s - began_s))

    def _call_waiting(self) -> None:
        first = min((log.first for log in self._logs.values()), default=math.inf)
        while self._waiting and self._waiting[0][0] < first:
            _, callback = self._waiting.popleft()
            callback()


def _rewrite(path: Path, data: bytes, limit_bytes: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        earlier = path.read_bytes()
    except FileNotFoundError:
        earlier = b""
    if earlier and len(earlier) + len(data) > limit_bytes:
        ownership.put_in_place(path, f"{path}.1", within=path.parent)
        earlier = b""
    ownership.write_own(path, earlier + data)


_uploads = _Uploads()
os.register_at_fork(after_in_child=_uploads.reset)


def after_uploads(callback: Callable[[], None]) -> None:
    """Call back once all that was appended so far is uploaded, or at once without a bucket. The callback must not block."""
    _uploads.call_when_done(callback)


class BucketLog:
    """Like ``LogFile``, for a path that ``is_on_bucket``. A kill loses the data since the last upload."""

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self._path = path
        self._limit_bytes = limit_bytes
        self.error = ""
        self.size_bytes = 0
        """The file is never larger than this."""
        with contextlib.suppress(OSError):
            self.size_bytes = path.stat().st_size
        self.append(b"")

    def append(self, data: bytes) -> bool:
        """Queue ``data``. Return False if it was dropped."""
        if error := _uploads.append(self._path, data, self._limit_bytes):
            self.error = error
            return False
        self.size_bytes += len(data)
        return True

    def close(self) -> None:
        """Begin the upload. ``flush_all`` waits for it."""
        _uploads.start(self._path)
