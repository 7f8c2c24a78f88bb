"""Importing this module imports what a plain PyTorch script will need. List it in ``launch.preload``."""

import torchft_plus.scripting.preload  # noqa: F401  # pyright: ignore[reportUnusedImport]
