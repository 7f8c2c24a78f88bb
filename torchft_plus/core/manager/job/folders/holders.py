"""Describes this process for a claim, and recognizes the end of another one on this machine."""

from __future__ import annotations

import functools
import os
import socket
import time
import uuid
from pathlib import Path

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process.launch_id import launch_id

_STATE = 0
_START_TIME = 19
"""Positions after the command name in /proc/PID/stat (proc(5): fields 3 and 22)."""
_LOOPBACK = ("localhost", "127.", "[::1]", "0.0.0.0", "[::]")
_NO_JOB = "no such job"
"""Keeps the Lighthouse from describing a job."""


def holder_of(settings: Settings) -> ClaimHolder:
    """Return this process as the holder for its group. Its ``instance`` and ``port`` are not known yet."""
    pid = os.getpid()
    address = settings.lighthouse_address
    succession = os.environ.get("TORCHFT_PLUS_SUCCESSION", "").split(".")
    stat = _stat(pid)
    return ClaimHolder(
        group=settings.replica_id,
        token=launch_id() or _token_of(pid),
        job_id=settings.job_id,
        lighthouse=address,
        is_loopback=address.rpartition("//")[2].startswith(_LOOPBACK),
        chain=os.environ.get("TORCHFT_PLUS_CHAIN", ""),
        succession=tuple(int(number) for number in succession if number.isdecimal()),
        host=socket.gethostname(),
        machine=_machine(),
        pid=pid,
        started=stat[_START_TIME] if stat else "",
        ip=settings.bind_host,
        since_s=time.time(),
    )


def lighthouse_instance(settings: Settings) -> str:
    """Return the id of the Lighthouse's process, or an empty string if it does not answer or is too old to tell."""
    try:
        reply = fetch_status(settings.lighthouse_address, _NO_JOB, security=settings.security, wait=False)
    except (LighthouseUnreachable, LighthouseRefused, OSError, ValueError):
        return ""
    return reply.instance


def has_ended(holder: ClaimHolder) -> bool:
    """Return True only if the holder's process is certainly gone."""
    if not holder.machine or holder.machine != _machine() or holder.pid <= 0:
        return False
    try:
        os.kill(holder.pid, 0)
    except ProcessLookupError:
        return True
    except (PermissionError, OverflowError):
        pass
    stat = _stat(holder.pid)
    return bool(stat) and (stat[_STATE] == "Z" or stat[_START_TIME] != holder.started)


@functools.cache
def _token_of(pid: int) -> str:
    """Return a random id of this process. The argument gives a forked process one of its own."""
    return uuid.uuid4().hex[:12]


def _machine() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{socket.gethostname()} {boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


def _stat(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
    except OSError:
        return []
