"""Finds the autosaves of release 0.4.0, which wrote directly into the folder that the user names.

The state files are read where they are. A job that resumes from them has ``continues_earlier`` in its own record.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from torchft_plus.core.process.autosave_layout import RECORD


def record_outside_subfolder(document: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return today's form of the ``job.json`` in the user's own folder, or None if 0.4.0 has not written that file."""
    match document:
        case {"identity": {"options": options}} if options is not None:
            return None
        case _:
            return {**document, "continues_earlier": True}


def is_folder_named(word: str) -> bool:
    """Return whether a word that means "off" names a folder with autosaves. Release 0.4.0 knew only "off" itself.

    Its record stays there until the job has finished.
    """
    return word != "off" and os.path.exists(f"{word}/{RECORD}")
