"""Checks that the installed torchtitan and torch are supported, without importing either."""

from __future__ import annotations

import importlib.metadata
import re

from torchft_plus.config.strict_table import ConfigError

LEAST_TORCHTITAN, BELOW_TORCHTITAN = (0, 2, 2), (0, 4, 0)
LEAST_TORCH = (2, 13, 0)
NEWEST_TESTED_TORCH = (2, 14)
"""docs/torchtitan.md lists what was tested on this version."""
BELOW_TOKENIZERS = (1, 0, 0)
"""torchtitan accepts any version, but tokenizers 1.0 has neither ``Tokenizer.encode`` nor trainers."""


def numbers(version: str) -> tuple[int, int, int]:
    """Return the first three numbers of a version, ignoring suffixes such as "+cpu", "rc1" and ".dev2026"."""
    match = re.match(r"(\d+)\.(\d+)(?:\.(\d+))?", version)
    if match is None:
        raise ConfigError(f"{version!r} is not a version number: reinstall the package.")
    major, minor, patch = match.groups()
    return int(major), int(minor), int(patch or 0)


def check_installed() -> tuple[int, int]:
    """Run ``check`` on the installed versions."""
    return check(installed("torchtitan"), installed("torch"), installed("tokenizers"))


def check(torchtitan: str | None, torch: str | None, tokenizers: str | None = None) -> tuple[int, int]:
    """Reject unsupported versions.

    Args:
        torchtitan: The installed version of torchtitan, or None if it is not installed.
        torch: The same for torch.
        tokenizers: The same for tokenizers, which is a dependency of torchtitan.

    Returns:
        The (major, minor) version of torchtitan.

    Raises:
        ConfigError: A package is missing, too old or too new.
    """
    if torchtitan is None:
        raise ConfigError('torchtitan is not installed: pip install "torchft-plus[titan]".')
    if torch is None:
        raise ConfigError("torch is not installed: see pytorch.org for the wheel of your platform.")
    if not LEAST_TORCHTITAN <= numbers(torchtitan) < BELOW_TORCHTITAN:
        raise ConfigError(
            f"torchtitan {torchtitan} is not supported, its trainer differs from those of 0.2.2 to 0.3.x: "
            'pip install "torchtitan>=0.2.2,<0.4".'
        )
    if numbers(torch) < LEAST_TORCH:
        raise ConfigError(f'torch {torch} is too old for this plugin: pip install "torch>=2.13".')
    if tokenizers is not None and numbers(tokenizers) >= BELOW_TOKENIZERS:
        raise ConfigError(
            f'tokenizers {tokenizers} is too new for torchtitan {torchtitan}: pip install "tokenizers<1".'
        )
    major, minor, _ = numbers(torchtitan)
    return major, minor


def warnings() -> list[str]:
    """Return a warning if the installed torch is newer than any that this plugin was tested with."""
    torch = installed("torch")
    if torch is None or numbers(torch)[:2] <= NEWEST_TESTED_TORCH:
        return []
    major, minor = NEWEST_TESTED_TORCH
    return [
        f"torch {torch} is newer than {major}.{minor}, the newest that this plugin was tested with: if something fails,"
        f' pip install "torch=={major}.{minor}.*"'
    ]


def installed(package: str) -> str | None:
    """Installed version of ``package``, or None."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
