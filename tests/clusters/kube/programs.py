"""Finds the cluster's programs, and keeps them running."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster_run import ROOT

from kube.network import Namespace
from lighthouse.common.web_api import ApiError

TOOLS = Path(os.environ.get("KUBERNETES_TOOLS", ROOT / ".venv-nodes")).absolute()
"""The folder that ``scripts/unpack-containerd`` has filled."""
PATH = os.pathsep.join([f"{TOOLS}/usr/bin", f"{TOOLS}/usr/sbin", os.environ["PATH"], "/usr/sbin"])
ISOLATE = (
    *("unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--uts", "--ipc"),
    *("bash", str(Path(__file__).with_name("protect_kernel.sh"))),
)
"""A command prefix. The command becomes PID 1 of its own namespaces, and cannot change the machine's kernel settings."""
_MOST_STARTS = 3


def missing(*programs: str) -> list[str]:
    return [program for program in programs if not shutil.which(program, path=PATH)]


def tail(log: Path, characters: int = 3000) -> str:
    return f"== {log.name}\n{log.read_text(errors='replace')[-characters:]}\n"


@dataclass
class _Daemon:
    command: tuple[str, ...]
    network: Namespace
    process: subprocess.Popen[bytes]
    starts: int = 1


class Daemons:
    """Programs that write to ``NAME.log`` in ``folder``. Each dies with the thread that starts it, so use the main thread.

    Kubernetes's programs exit when a part of their start takes too long, and expect an init system to start them again.
    ``until`` does that.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._running: dict[str, _Daemon] = {}

    def start(self, name: str, network: Namespace, *command: str) -> None:
        self._running[name] = _Daemon(command, network, self._spawn(name, network, command))

    def _spawn(self, name: str, network: Namespace, command: tuple[str, ...]) -> subprocess.Popen[bytes]:
        with (self._folder / f"{name}.log").open("ab") as log, network.inside():
            return subprocess.Popen(
                ["setpriv", "--pdeathsig=KILL", *command],
                env=os.environ | {"PATH": PATH},
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Linux may share the cores among sessions. In the tests' own, the API server can starve.
                start_new_session=True,
            )

    def until(self, condition: Callable[[], Any], what: str, timeout_s: float = 400) -> Any:
        """Return the first true result of ``condition``, which may raise ``ApiError`` in the meantime."""
        end_s = time.monotonic() + timeout_s
        while True:
            refusal = ""
            try:
                if result := condition():
                    return result
            except ApiError as error:
                refusal = f": {error}"
            assert time.monotonic() < end_s, f"timed out waiting for {what}{refusal}"
            self._restart_the_dead()
            time.sleep(0.3)

    def _restart_the_dead(self) -> None:
        for name, daemon in self._running.items():
            if (status := daemon.process.poll()) is None:
                continue
            report = f"{name} has exited with status {status}\n{tail(self._folder / f'{name}.log')}"
            assert daemon.starts < _MOST_STARTS, report
            print(report)
            daemon.starts += 1
            daemon.process = self._spawn(name, daemon.network, daemon.command)

    def kill(self, name: str) -> None:
        process = self._running.pop(name).process
        process.kill()
        process.wait()

    def close(self) -> None:
        for name in reversed(list(self._running)):
            self.kill(name)
