"""The tested versions of the packages that the table names."""

from __future__ import annotations

import functools
import re
import sys

TESTED = {
    "torch": (2, 16),
    "torchtitan": (0, 5),
    "transformers": (5, 27),
    "accelerate": (1, 16),
    "lightning": (2, 6),
    "pytorch_lightning": (2, 6),
    "trl": (1, 20),
    "torchrl": (0, 15),
    "deepspeed": (0, 20),
    "ms-swift": (4, 6),
    "axolotl": (0, 21),
}
"""The newest tested release of each package."""
OLDEST = {
    "torch": (2, 9),
    "torchtitan": (0, 4),
    "transformers": (5, 6),
    "accelerate": (1, 11),
    "deepspeed": (0, 19),
}
"""The oldest release that a message recommends, where that is another one."""
_DISTRIBUTIONS = {"swift": "ms-swift", "lightning_fabric": "pytorch_lightning"}


def package_of(owner: str) -> str:
    """Return the distribution that has this module or class."""
    top = re.split("[.:]", owner)[0]
    return "Python" if top in sys.stdlib_module_names else _DISTRIBUTIONS.get(top, top)


@functools.cache
def installed(package: str) -> str:
    """Return the installed version, or "" if it is unknown."""
    import importlib.metadata  # It is slow to import, and every Python process that a rank starts may import this module.

    try:
        return sys.version.split()[0] if package == "Python" else importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return ""


def requirement(package: str) -> str:
    """Return what to install in order to get a tested version."""
    if package not in TESTED:
        return f"an earlier version of {package}"
    major, minor = TESTED[package]
    oldest = OLDEST.get(package, TESTED[package])
    return f"{package}>={oldest[0]}.{oldest[1]},<{major}.{minor + 1}"
