"""Quorum-based fault tolerance for PyTorch and TorchTitan.

The public names are loaded on first use, so importing this package does not import torch.
"""

from torchft_plus.compat import first_process as _first  # noqa: F401  # pyright: ignore[reportUnusedImport]

# isort: split
from torchft_plus.compat import name_clash as _name_clash  # noqa: F401  # pyright: ignore[reportUnusedImport]

# isort: split
import lazy_loader as _lazy_loader

from lighthouse import __version__ as __version__
from lighthouse.common.messages import Head as Head
from lighthouse.migrations.pickles import add_stand_ins as _add_stand_ins
from torchft_plus.core.process import loopback_store as _loopback_store
from torchft_plus.migrations import pickles as _pickles

_add_stand_ins(_pickles.STORED_PATHS)
_loopback_store.install()

__getattr__, _, _lazy_names = _lazy_loader.attach_stub(__name__, __file__)
_TORCHFT_MODULES = {
    "checkpointing",
    "coordination",
    "data",
    "ddp",
    "futures",
    "local_sgd",
    "manager",
    "optim",
    "otel",
    "parameter_server",
    "process_group",
    "work",
}
"""A star import leaves these out, because they would replace a script's own ``optim`` or ``data``."""
__all__ = sorted({*_lazy_names, "Head", "__version__"} - _TORCHFT_MODULES)  # pyright: ignore[reportUnsupportedDunderAll]
