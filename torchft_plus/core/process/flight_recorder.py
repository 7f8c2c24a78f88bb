"""Dumps torch's flight recorder, which lists a rank's recent collectives. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lighthouse.common import ownership
from lighthouse.common.events import ENVIRONMENT_VARIABLE

logger = logging.getLogger(__name__)

_ENTRY_KEY = b"profiling_name"
"""A key of every entry. A dump is a pickle, so it is searched for this key and never loaded (P9)."""


def dump(replica_id: str, rank: int) -> str:
    """Write each recorder that has entries to ``FOLDER/GROUP/BACKEND/rank_N``, which ``torchfrtrace`` can read.

    Returns:
        That folder, which is in the events folder. It is empty if there is no such folder, or nothing to write.
    """
    if not (events := os.environ.get(ENVIRONMENT_VARIABLE)) or not (traces := _traces()):
        return ""
    folder = Path(events) / "flight_recorder"
    files = {folder / replica_id / backend / f"rank_{rank}": data for backend, data in traces.items()}
    # Stalled storage may be the cause of the hang.
    threading.Thread(target=_write, args=(files,), name="flight recorder", daemon=True).start()
    return str(folder)


def _traces() -> dict[str, bytes]:
    c10d: Any = sys.modules.get("torch._C._distributed_c10d")
    # Without stack traces, because finding the names of C++ frames can hold the GIL for minutes.
    readers: list[tuple[str, Callable[[], bytes]]] = [
        ("gloo", lambda: c10d._dump_fr_trace(includeStackTraces=False)),
        ("nccl", lambda: c10d._dump_nccl_trace(includeStackTraces=False)),
        ("nccl", lambda: c10d._dump_fr_trace(includeStackTraces=False, backend="nccl")),
    ]
    traces: dict[str, bytes] = {}
    for backend, read in readers:
        # Which of these exist depends on torch's version and build.
        with contextlib.suppress(AttributeError, RuntimeError, TypeError, ValueError):
            if backend not in traces and _ENTRY_KEY in (data := read()):
                traces[backend] = data
    return traces


def _write(files: dict[Path, bytes]) -> None:
    for path, data in files.items():
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            partial = path.parent.with_name(
                f".{path.parent.name}.{path.name}.{threading.get_ident()}.partial"
            )
            partial.write_bytes(data)
            ownership.put_in_place(partial, path)
        except OSError as error:
            logger.warning("the flight recorder was not dumped: %s", error)
