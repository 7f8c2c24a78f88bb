"""Supports the recipe of 0.1.0 that passes the wrapper as ``model=`` to Hugging Face's own Trainer.

That Trainer unwraps a DDP model to call ``save_pretrained``, but hands it the wrapper's state dict. With the "module."
prefix, ``from_pretrained`` would find no weight and silently initialize all of them at random.
"""

from __future__ import annotations

import sys

from lighthouse.compat.deprecation import warn


def saves_pretrained(inner: object) -> bool:
    """Return True if the caller was called by a Trainer, which will pass its result to ``inner.save_pretrained``."""
    trainer = sys.modules.get("transformers.trainer")
    if trainer is None:
        return False
    frame = sys._getframe(1).f_back  # pyright: ignore[reportPrivateUsage]
    if frame is None or frame.f_code.co_name != "_save":
        return False
    if not isinstance(frame.f_locals.get("self"), trainer.Trainer):
        return False
    warn(
        "passing a DistributedDataParallel to transformers.Trainer",
        "pass the plain model to torchft_plus.integrations.transformers.Trainer (docs/frameworks.md)",
        stacklevel=4,
    )
    return hasattr(inner, "save_pretrained")
