"""Importing this module imports what a plain PyTorch script will need, and starts nothing. A zygote does that."""

import importlib

from torchft_plus.core.config.options import resolve_options

_USUAL = (
    "loaders",
    "torchft_api.ddp",
    "torchft_api.local_sgd",
    "torchft_api.manager",
    "torchft_api.optim",
    "torchft_api.process_group",
)

# torch imports its compiler's front end when the first optimizer is made, which takes longer than torch itself.
for _name in ("torch", "torch._dynamo", *(f"torchft_plus.scripting.{name}" for name in _USUAL)):
    importlib.import_module(_name)
resolve_options({}, {})  # Imports pydantic, and builds the validator that each Manager needs.
