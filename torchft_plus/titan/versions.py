"""Checks that the installed torchtitan and torch are supported, without importing either."""

from __future__ import annotations

import importlib.metadata

from packaging.version import InvalidVersion, Version

from torchft_plus.core.config import ConfigError

LEAST_TORCHTITAN = (0, 2, 2)
TORCH_RANGES = {
    (0, 2): ((2, 10), (2, 14)),
    (0, 3): ((2, 13), (2, 14)),
    (0, 4): ((2, 15), (2, 16)),
    (0, 5): ((2, 16), (2, 16)),
}
"""For each torchtitan: the oldest torch that works with it, and the newest that it was tested with."""
BELOW_TOKENIZERS = (1, 0, 0)
"""torchtitan accepts any version, but tokenizers 1.0 has neither ``Tokenizer.encode`` nor trainers."""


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
        The (major, minor) version of the adapter to use: that of torchtitan, or the newest adapter's.

    Raises:
        ConfigError: A package is missing, or the versions cannot work together.
    """
    if torchtitan is None:
        raise ConfigError('torchtitan is not installed: pip install "torchft-plus[titan]".')
    if torch is None:
        raise ConfigError("torch is not installed: see pytorch.org for the wheel of your platform.")
    if numbers(torchtitan) < LEAST_TORCHTITAN:
        raise ConfigError(
            f'torchtitan {torchtitan} is not supported, 0.2.2 is the oldest: pip install "torchft-plus[titan]".'
        )
    adapter = _adapter(torchtitan)
    least, tested = TORCH_RANGES[adapter]
    if numbers(torch)[:2] < least:
        fitting = [other for other, (needed, _) in TORCH_RANGES.items() if needed <= numbers(torch)[:2]]
        keep_torch = (
            f', or keep torch and pip install "torchtitan=={_text(max(fitting))}.*"' if fitting else ""
        )
        raise ConfigError(
            f"torch {torch} is too old for torchtitan {torchtitan}, which needs {_text(least)} or newer:"
            f' pip install "torch=={_text(tested)}.*"{keep_torch}.'
        )
    if tokenizers is not None and numbers(tokenizers) >= BELOW_TOKENIZERS:
        raise ConfigError(
            f'tokenizers {tokenizers} is too new for torchtitan {torchtitan}: pip install "tokenizers<1".'
        )
    return adapter


def untested_torchtitan() -> str | None:
    """Return the installed version of torchtitan if it must pass the check in ``v04.contract``."""
    torchtitan = installed("torchtitan")
    if torchtitan is None:
        return None
    adapter = _adapter(torchtitan)
    if adapter < (0, 4):
        return None
    return torchtitan if numbers(torchtitan) > (*adapter, 0) else None


def warnings() -> list[str]:
    """Return a warning for torchtitan and for torch if the installed minor version is newer than any tested one."""
    torchtitan = installed("torchtitan")
    torch = installed("torch")
    if torchtitan is None or torch is None or numbers(torchtitan) < LEAST_TORCHTITAN:
        return []
    adapter = _adapter(torchtitan)
    found = (
        ("torchtitan", torchtitan, adapter, "this plugin"),
        ("torch", torch, TORCH_RANGES[adapter][1], f"torchtitan {_text(adapter)}"),
    )
    return [
        f"{package} {version} is newer than {_text(tested)}, the newest that was tested with {other}: if something"
        f' fails, pip install "{package}=={_text(tested)}.*"'
        for package, version, tested, other in found
        if numbers(version)[:2] > tested
    ]


def numbers(version: str) -> tuple[int, int, int]:
    """Return the first three numbers of a version. A vendor's pre-release, such as 2.15.0a0+git123, counts as its release."""
    try:
        parsed = Version(version)
    except InvalidVersion:
        raise ConfigError(f"{version!r} is not a version number: reinstall the package.") from None
    return parsed.major, parsed.minor, parsed.micro


def _adapter(torchtitan: str) -> tuple[int, int]:
    return min(numbers(torchtitan)[:2], max(TORCH_RANGES))


def _text(version: tuple[int, int]) -> str:
    return "{}.{}".format(*version)


def installed(package: str) -> str | None:
    """Installed version of ``package``, or None."""
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
