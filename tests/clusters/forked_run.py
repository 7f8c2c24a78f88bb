"""A ``ClusterRun`` whose launcher, agents and commands are forks, unless a scheduler starts them."""

from __future__ import annotations

import contextlib
import subprocess
from pathlib import Path

from cluster_run import TOKEN, ClusterRun
from support import forks

from torchft_plus.core.launch.host.ports import PortPicker


class ForkedRun(ClusterRun):
    """Its heartbeat limit is five seconds by default, which a busy machine keeps."""

    def __init__(
        self,
        directory: Path,
        groups: int,
        keys: str = "",
        fault_tolerance: str = "",
        timeout_ms: int = 60_000,
    ) -> None:
        super().__init__(directory, groups, keys, fault_tolerance, timeout_ms)
        self.preload = forks.PLAIN
        self.address = ""
        """Where the launcher listens, after ``use_own_agents``."""

    def fork(self, name: str, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a torchft-plus command."""
        log = self.directory / f"{name}.out"
        environment = self.environment | variables
        self.processes.append(
            forks.Forked([forks.LAUNCHER, *words], environment, log, self.preload, cwd=self.directory)
        )
        return self.processes[-1]

    def fork_trainer(self, name: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a trainer that has no launcher."""
        script = str(Path(__file__).with_name("stand_in.py"))
        log = self.directory / f"{name}.out"
        environment = self.environment | variables
        self.processes.append(forks.Forked([script], environment, log, self.preload, cwd=self.directory))
        return self.processes[-1]

    def launch(self, *arguments: str) -> None:
        self.launcher = self.fork("launcher", "run", "run.toml", *arguments)

    def use_own_agents(self) -> None:
        """Choose the backend for agents that the test starts with ``start_agent``."""
        self.address = f"127.0.0.1:{PortPicker().pick()}"
        self.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
        self.edit("[launch]\n", f'[launch]\nbackend = "agents"\nbind = "{self.address}"\n')

    def start_agent(self, host: str, folder: str = "run", **variables: str) -> subprocess.Popen[bytes]:
        words = ["agent", "run.toml", "--launcher", self.address, "--folder", folder, "--host", host]
        return self.fork(host, *words, **variables)

    def agent_of(self, host: str) -> int:
        return self.events("launcher", "host", host=host, state="up")[-1]["pid"]

    def host_of(self, name: str) -> str:
        return self.life(name)["hosts"][0]

    def edit(self, old: str, new: str) -> None:
        """Replace a part of the run file."""
        file = self.directory / "run.toml"
        assert old in file.read_text()
        file.write_text(file.read_text().replace(old, new))

    def tool(self, *words: str, status: int = 0) -> str:
        done = forks.run(
            ["python", "-m", "torchft_plus", *words],
            cwd=self.directory,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=240,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def left(self) -> list[int]:
        """``/proc`` shows the fork server's environment for a fork, which is therefore known by its directory."""
        found = set(super().left())
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_ours = (entry / "cwd").readlink() == self.directory
                if is_ours and b"TORCHFT_PLUS_MARK=" not in (entry / "environ").read_bytes():
                    found.add(int(entry.name))
        return sorted(found)
