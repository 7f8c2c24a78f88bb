"""Reads the version of an installed package."""

from __future__ import annotations

import re

from torchft_plus.core.config.errors import ConfigError


def numbers(version: str) -> tuple[int, int, int]:
    """Return the first three numbers of a version, ignoring suffixes such as "+cpu", "rc1" and ".dev2026"."""
    match = re.match(r"(\d+)\.(\d+)(?:\.(\d+))?", version)
    if match is None:
        raise ConfigError(f"{version!r} is not a version number: reinstall the package.")
    major, minor, patch = match.groups()
    return int(major), int(minor), int(patch or 0)
