"""The names under which earlier releases left checkpoints. A folder cannot be converted, so it is searched there too."""

from __future__ import annotations

import os
import sys

from torchft_plus.core.process.command import Command, digest

SHARED_VERSION = "torchft_plus"
"""The version of a Lightning logger in all runs up to release 0.4.0."""


def earlier_command_digest() -> str:
    """Return the ``command_digest`` of release 0.5.0, in which ``--name=value`` and ``--name value`` differed."""
    return digest(repr(Command(sys.argv).without_resume_options().texts))


def local_folder_of_url(url: str) -> str:
    """Return the folder in which release 0.2.0, which took a URL for a path, has saved. It is empty if there is none."""
    return f"./{os.path.normpath(url)}" if os.path.isdir(url) else ""
