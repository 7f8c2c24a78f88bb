"""Adds two folders from outside the package, for ``torchft-plus examples``. Everything else is in pyproject.toml.

Symbolic links in the package would not survive an installation from a ZIP archive.
"""

from setuptools import find_packages, setup

SHIPPED = {"torchft_plus.shipped.configs": "configs", "torchft_plus.shipped.examples": "docs/examples"}

setup(packages=[*find_packages(include=["torchft_plus*", "lighthouse*"]), *SHIPPED], package_dir=SHIPPED)
