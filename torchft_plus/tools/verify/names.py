"""Decides which files and values are a run's result, and hides the parts of names that differ between any two runs. Pure."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from fnmatch import fnmatchcase

_NOT_OUTPUT = re.compile(
    r"(^|/)(__pycache__|\.torchft_plus|\.triton|\.nv|wandb|structured_logs|\.config|\.cache/(huggingface|torch\w*|matplotlib|fontconfig|pip))/"
    r"|\.(lock|pyc)$|(^|/)cache-\w+\.arrow$"
)
_UNFINISHED = re.compile(r"(^|/)\.[^/]*\.partial(/|$)")
_MONTHS = "Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec"
_CLOCK = r"[0-2]\d[-:_.h]?[0-5]\d([-:_.m]?[0-5]\d([.,_-]\d{3,6})?)?"
_DAY = rf"(20\d\d[-_./]?(0[1-9]|1[0-2])[-_./]?[0-3]\d|({_MONTHS})[0-3]\d)"
_VARYING = re.compile(
    r"(?<=tfevents\.)[^/]*"
    r"|(?<![0-9a-f])([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{32})(?![0-9a-f])"
    rf"|(?<!\d)({_DAY}([T_ /-]{{0,2}}{_CLOCK})?|[0-2]\d[-:][0-5]\d[-:][0-5]\d)(?!\d)"
    r"|(?<![\d.])(1[7-9]|2[0-4])\d{8}(\d{3}|\.\d+)?(?!\d)"
)
_TIMING = re.compile(
    r"\b(times?|runtime|walltime|timestamp|date|datetime|created|elapsed|remaining|duration|eta|secs?|seconds?|ms|speed"
    r"|throughput|tps|wps|fps|mfu|tflops|mem|memory|pid|host|hostname|per s)\b"
)
_BOOKKEEPING = re.compile(
    r"\b(rng|random states?|quorum id|batches committed|reader states|spike history|launch stamp)\b"
    r"|^loops \w+ loop\b"  # Lightning counts calls within the process there. Its step and epoch are stored beside them.
    r"|^ name or path$"  # A Hugging Face config notes where this process has loaded the model from.
)


@dataclass(frozen=True, slots=True)
class Mask:
    """Replaces timestamps, UUIDs, quorum ids and process ids by ``*``."""

    identifiers: Collection[str] = ()
    pids: Collection[str] = ()

    def text(self, text: str) -> str:
        """Return a path or a text with those parts replaced."""

        def number(found: re.Match[str]) -> str:
            # A number after "-" or "_" that equals a process id is more likely a step.
            is_pid = found[2] in self.pids and found[1].lower().startswith(("pid", "."))
            return f"{found[1]}*" if is_pid or found[2] in self.identifiers else found[0]

        return _VARYING.sub("*", re.sub(r"(?i)(pid[-_=]?|\.|)(\d+)", number, text))


def is_output(path: str) -> bool:
    """Return False for caches, lock files and the state of random generators, which belongs to one process."""
    return not (_NOT_OUTPUT.search(path) or is_bookkeeping(path.rpartition("/")[2]))


def is_unfinished(path: str) -> bool:
    """Return whether ``path`` is the hidden name under which a save is written, or lies in such a folder."""
    return _UNFINISHED.search(path) is not None


def is_bookkeeping(key: str) -> bool:
    """Return whether ``key`` names a record of the process or the quorum, which a failure rightly changes."""
    return _BOOKKEEPING.search(_words(key)) is not None


def is_timing(key: str) -> bool:
    """Return whether ``key`` names a time, a speed or another measurement of the machine."""
    return key.endswith("/s") or _TIMING.search(_words(key)) is not None


def matches(name: str, patterns: Collection[str]) -> bool:
    """Return whether a shell pattern matches ``name``, or some consecutive parts of it between slashes."""
    return any(fnmatchcase(f"/{name.lstrip('/')}/", f"*/{pattern.strip('/')}/*") for pattern in patterns)


def _words(key: str) -> str:
    return re.sub(r"[\W_]+", " ", key.lower())
