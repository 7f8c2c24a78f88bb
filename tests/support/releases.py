"""The sources of earlier releases, for tests that run them beside today's code."""

import io
import os
import subprocess
import tarfile
import tempfile
from collections.abc import Collection, Iterable
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CACHE = ROOT / ".releases"
RELEASES = ("5e2441e", "bf1a26e")
"""The commits of earlier releases."""
ALL_COMMITS = {
    "5e2441e": "5e2441e",
    "bf1a26e": "bf1a26e",
    "0.2.0": "a05e62d",
    "0.3.0": "52921f28",
    "0.4.0": "93b950a5",
    "0.5.0": "f2d836dc",
    "0.6.0": "d6112fb8",
}
"""The commit of every release."""
STORED_RELEASES = (*RELEASES, "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0")
"""The releases with a snapshot and fixtures in tests/compat. Those are written before the release has a commit."""
IN_CI = ("0.5.0", "0.6.0")
"""The two newest releases with a commit, for which CI also runs the costly tests."""


def stored_since(release: str) -> tuple[str, ...]:
    """Return ``release`` and the later ones, for a fixture that earlier releases lack."""
    return STORED_RELEASES[STORED_RELEASES.index(release) :]


def long_except(in_ci: Collection[str], releases: Iterable[str]) -> list[object]:
    """Return the parameters of a costly test, which CI runs only for the releases ``in_ci``."""
    return [pytest.param(one, marks=[] if one in in_ci else [pytest.mark.long]) for one in releases]


def launcher_environment(commit: str) -> dict[str, str]:
    """Return the environment in which ``python -m torchft_plus run`` is the launcher of ``commit``."""
    paths = [checkout(commit), ROOT / "tests/compat/pidfd_shim", ROOT / "tests"]
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, paths))}


def checkout(commit: str) -> Path:
    """Return a folder with the sources of ``commit``. Treat it as read-only, and put it first on PYTHONPATH.

    Run its programs from another directory than the repository root, which ``python -m`` would search first.
    """
    folder = CACHE / commit
    if folder.is_dir():
        return folder
    try:
        archive = subprocess.run(
            ["git", "-C", ROOT, "archive", commit], capture_output=True, check=True, timeout=60
        ).stdout
    except (FileNotFoundError, subprocess.CalledProcessError):
        pytest.skip(
            f"git cannot read the release {commit} here; in a shallow clone, run git fetch --unshallow"
        )
    CACHE.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CACHE) as scratch:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            tar.extractall(Path(scratch, commit), filter="data")
        try:
            Path(scratch, commit).rename(folder)
        except OSError:
            if not folder.is_dir():  # Otherwise another test worker finished first.
                raise
    return folder
