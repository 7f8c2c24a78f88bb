"""A separate virtual environment for torchft, so that our code never depends on it. It borrows our build of torch.

``python -m benchmarks.harness.torchft_environment`` creates it if needed, and prints its Python.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

from benchmarks.harness.children import ROOT

FOLDER = ROOT / ".venv-torchft"
PACKAGES = ("opentelemetry-exporter-otlp-proto-http<1.40", "torchft==0.2.0")
"""torchft imports a class that newer OpenTelemetry SDKs dropped. The exporter pins the SDK's version."""
VARIABLE = "TORCHFT_PYTHON"


def torchft_python(given: str | None) -> str:
    """A Python that can import torchft: the given one, ``$TORCHFT_PYTHON``, or ``.venv-torchft``, created if needed.

    Raises:
        RuntimeError: the given Python lacks torchft, or the environment could not be made.
    """
    python = given or os.environ.get(VARIABLE)
    if python:
        if not _has_torchft(python):
            raise RuntimeError(
                f"{python} cannot import torchft: install torch, numpy, {', '.join(PACKAGES)} there"
            )
        return python
    own = FOLDER / "bin" / "python"
    if not (_link().exists() and _link().read_text() == _our_packages() and _has_torchft(str(own))):
        _make(own)
    return str(own)


def _our_packages() -> str:
    return sysconfig.get_path("purelib")


def _link() -> Path:
    """The file that puts our packages behind those of torchft's environment."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(FOLDER)})) / "our-torch.pth"


def _has_torchft(python: str) -> bool:
    command = [python, "-c", "import torchft"]
    return subprocess.run(command, check=False, capture_output=True).returncode == 0


def _make(python: Path) -> None:
    print(
        f"making {FOLDER.name} with {' and '.join(PACKAGES)} (only for the comparison)",
        file=sys.stderr,
        flush=True,
    )
    venv.create(FOLDER, clear=True, symlinks=True)
    _link().write_text(_our_packages())
    install = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        str(python),
        "install",
        "--quiet",
        "--no-warn-conflicts",
    ]
    commands = [[*install, PACKAGES[0]], [*install, "--no-deps", PACKAGES[1]]]
    # Drop our path, or pip would find this package there and miss its dependencies.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    for command in commands:
        if subprocess.run(command, check=False, env=environment).returncode != 0:
            raise RuntimeError(f"{FOLDER.name} could not be created: {' '.join(command)} failed, see above")
    if not _has_torchft(str(python)):
        raise RuntimeError(f"torchft was installed into {FOLDER.name}, but cannot be imported there")


if __name__ == "__main__":
    print(torchft_python(None))
