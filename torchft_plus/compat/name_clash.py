"""Fails on import, with advice, if ``lighthouse`` is not our package. Other projects and scripts have that name too."""

import importlib.util
import sys


def _explain() -> str:
    module = sys.modules.get("lighthouse")
    spec = importlib.util.find_spec("lighthouse") if module is None else module.__spec__
    origin = spec and spec.origin
    reinstall = "reinstall torchft-plus with pip install --force-reinstall --no-deps"
    if not origin:
        return (
            "torchft-plus's package 'lighthouse' is missing or incomplete, perhaps because another package of that name"
            f" was uninstalled: {reinstall}"
        )
    return (
        f"torchft-plus includes a package named 'lighthouse', but that name leads to {origin}. If this is your own"
        " module, rename it. If it belongs to another project, the two cannot share an environment: uninstall that"
        f" project, and {reinstall}"
    )


try:
    from lighthouse import PROJECT as PROJECT
except ImportError as error:
    raise ImportError(_explain()) from error
