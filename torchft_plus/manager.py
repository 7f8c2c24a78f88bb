"""The Manager, with torchft's arguments and methods."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

from torchft_plus.compat.names import look_up

__path__: list[str] = []  # Its earlier modules can still be imported: see compat/regrouped.py.

if TYPE_CHECKING:
    from torchft_plus.core.manager import surviving_rank
    from torchft_plus.scripting.torchft_api.manager import TIMEOUT_SEC_ENV as TIMEOUT_SEC_ENV
    from torchft_plus.scripting.torchft_api.manager import Manager as Manager
    from torchft_plus.scripting.torchft_api.manager import WorldSizeMode as WorldSizeMode

    survivor = surviving_rank
else:
    # Some of those modules do not import torch, so this one must not either.
    def __getattr__(name: str) -> object:
        if name == "survivor":
            return importlib.import_module("torchft_plus.core.manager.surviving_rank")
        return look_up(__name__, name)
