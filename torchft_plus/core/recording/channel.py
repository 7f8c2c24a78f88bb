"""Sends a recorder's notes to the process that compares them."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore

from torchft_plus.core.communicators.stores import Seal
from torchft_plus.core.process.recorder_notes import NOTES, RecorderSettings
from torchft_plus.core.process.verify_orders import VARIABLE


def send(recorder_settings: RecorderSettings, **note: object) -> None:
    """Deliver ``note`` before returning. Training continues if that fails, and the report names the gap."""
    line = json.dumps(note, default=str) + "\n"
    if not recorder_settings.port:
        with Path(os.environ[VARIABLE], f"{NOTES}{os.getpid()}").open("a") as file:
            file.write(line)
    elif (
        store := _store(
            recorder_settings.host or os.environ["MASTER_ADDR"], recorder_settings.port, os.getpid()
        )
    ) is not None:
        with contextlib.suppress(RuntimeError):
            store.append(NOTES, Seal(recorder_settings.secret, NOTES).close(NOTES, line).hex() + "\n")
            store.check([NOTES])  # append() waits for no answer.


def received(recorder_settings: RecorderSettings, stored: bytes) -> str:
    """Return the lines that ``send`` has appended to a store's value, without any that lack the secret."""
    seal = Seal(recorder_settings.secret, NOTES)
    found = (bytes.fromhex(digits.decode()) for digits in re.findall(rb"(?:[0-9a-f]{2})+", stored))
    return b"".join(seal.open(NOTES, sealed) or b"" for sealed in found).decode()


@functools.cache
def _store(host: str, port: int, pid: int) -> Any:
    """A loader's worker has another ``pid``, and needs a connection of its own."""
    with contextlib.suppress(RuntimeError):
        return TCPStore(host, port)
