"""Adds folders from outside the packages, for the commands ``examples`` and ``docs``. Everything else is in pyproject.toml.

Symbolic links in the package would not survive an installation from a ZIP archive.
"""

from setuptools import find_packages, setup

SHIPPED = {
    "torchft_plus.shipped.configs": "configs",
    "torchft_plus.shipped.examples": "docs/examples",
    "lighthouse.docs": "docs",
}

setup(packages=[*find_packages(include=["torchft_plus*", "lighthouse*"]), *SHIPPED], package_dir=SHIPPED)
