"""Imports the modules that a rank will need, without starting anything. A zygote imports this module.

The model is determined from ``sys.argv``. Errors in the arguments are left for ``__main__`` to report.
"""

from __future__ import annotations

import contextlib
import importlib
import sys

import torch

from torchft_plus.core.config import ConfigError
from torchft_plus.titan import compiler, versions
from torchft_plus.titan.adapters import load_adapter
from torchft_plus.titan.config import read

with contextlib.suppress(ConfigError):
    _version = versions.check_installed()
    load_adapter(_version)
    for _name in ("torchft_plus.core.manager.manager", "torchft_plus.core.reduce.reducer"):
        importlib.import_module(_name)
    _config = read(sys.argv[1:], {"TORCHFT_LIGHTHOUSE": "localhost:1", "REPLICA_ID": "0"})
    _module = _config.function.partition(":")[0]
    _model = _module or _config.tables.get("model", {}).get("name", "llama3")
    with contextlib.suppress(ImportError):
        # A user's own module is left to the rank: it may read its environment or touch a GPU when it is imported.
        importlib.import_module(
            _model if _model.startswith("torchtitan_recipes.") else f"torchtitan.models.{_model}"
        )
if torch.accelerator.is_available():
    compiler.hash_sources()
