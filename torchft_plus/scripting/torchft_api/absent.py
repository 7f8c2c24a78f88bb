"""Names of torchft that have no counterpart here. docs/from-torchft.md has the same list.

Scripts import such names for branches that they do not take (torchft's own ``train_ddp.py`` does so for XCCL). So the
import succeeds, and only a call raises an error, which names the alternative.
"""

from __future__ import annotations

from typing import NoReturn


def absent(name: str, instead: str) -> type:
    """Return a placeholder for torchft's class ``name``. Instantiating it raises RuntimeError with the advice ``instead``."""
    message = f"torchft's {name} has no counterpart in torchft_plus: {instead} (docs/from-torchft.md)"

    def refuse(cls: type, *arguments: object, **named: object) -> NoReturn:
        del cls, arguments, named
        raise RuntimeError(message)

    return type(name, (), {"__new__": refuse, "__doc__": message})
