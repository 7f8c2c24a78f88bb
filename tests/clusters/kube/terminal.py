"""A user's terminal, in which the commands of the guide run as they are printed."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster_run import ROOT

from kube.control_plane import ControlPlane
from kube.images import RECIPE_FILES
from kube.programs import PATH

GUIDE = "docs/clusters/kubernetes.md"


class Terminal:
    """Its ``folder`` stands for a checkout to which the user has added a recipe. ``cleanup`` ends its commands."""

    def __init__(self, server: ControlPlane, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self._server = server
        self._cleanup = cleanup
        self._environment = os.environ | {
            "HOME": str(server.folder),
            "KUBECONFIG": str(server.folder / "kubeconfig"),
            "PATH": f"{Path(sys.executable).parent}:{PATH}",
            "PYTHONPATH": str(ROOT),
        }
        shutil.copytree(ROOT / "configs/helm", folder / "configs/helm")
        for file in RECIPE_FILES:
            shutil.copy(file, folder)

    def run(self, *commands: str) -> str:
        """Run the commands in one shell, and return their output. Each must succeed."""
        shell = ["bash", "-ec", "\n".join(commands)]
        with self._server.network.inside():
            output = subprocess.check_output(
                shell, cwd=self.folder, env=self._environment, input="", text=True, timeout=600
            )
        print("$", *commands, f"\n{output}")
        return output

    def leave_running(self, command: str) -> Path:
        """Start a command that does not return by itself. Return the file of its output."""
        log = self.folder / f"{len(list(self.folder.glob('*.out')))}.out"
        with log.open("wb") as output, self._server.network.inside():
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", "bash", "-c", f"exec {command}"],
                cwd=self.folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return log


@pytest.fixture
def terminal(server: ControlPlane, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    with contextlib.ExitStack() as cleanup:
        yield Terminal(server, tmp_path_factory.mktemp("terminal"), cleanup)
