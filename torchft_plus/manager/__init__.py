"""The native Manager and its components. torchft's names can be imported from here too: see ``compat/names.py``."""

from __future__ import annotations

from typing import Any

from torchft_plus.compat.names import look_up


def __getattr__(name: str) -> Any:
    return look_up(__name__, name)
