"""The real SkyPilot, with the test SLURM as its only infrastructure, on hosts that have no route out.

Its usage reporting is off, and it checks no cloud. What it would download is put in place: its version notice, its list of
accelerators, uv, and the dependencies of its runtime.
"""

from __future__ import annotations

import contextlib
import json
import shlex
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from cluster_run import ROOT, ClusterRun
from guide_shell import Shell
from slurm_cluster import CONTROLLER, NODES, SlurmCluster
from ssh_server import Ssh
from support import offline

ENVIRONMENT = ROOT / ".venv-skypilot"
_USER = "0123abcd"
# SkyPilot puts no controller on SLURM, so its server also controls the managed jobs.
# With its check of the network, the controller would wait for the internet instead of looking at the tasks.
_CONFIGURATION = "allowed_clouds: [slurm]\njobs: {controller: {consolidation_mode: true}, status_check: {network_check: false}}\n"


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def make_home(home: Path) -> dict[str, str]:
    """Configure SkyPilot in ``home``, and return the whole environment for its commands."""
    assert (ENVIRONMENT / "bin/sky").exists(), "scripts/test --long installs SkyPilot"
    _write(home / ".sky/config.yaml", _CONFIGURATION)
    _write(home / ".sky/version_cache.json", json.dumps({"cached_at": time.time()}))
    _write(home / ".sky/catalogs/v8/common/accelerators.csv", "AcceleratorName,Clouds\nMI300X,['Slurm']\n")
    _write(home / "uv.toml", "offline = true\n[pip]\nno-deps = true\n")
    return {
        "HOME": str(home),
        "PATH": f"{ENVIRONMENT}/bin:/usr/bin:/bin:/usr/sbin:/sbin",
        **offline.SWITCHES,
        "SKYPILOT_USER_ID": _USER,
        "SKYPILOT_POD_CPU_CORE_LIMIT": "1",  # Its server starts fewer workers.
        "SKYPILOT_POD_MEMORY_GB_LIMIT": "2",
        "UV_CONFIG_FILE": str(home / "uv.toml"),
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this one inverted.
    }


class SkyPilotOnSlurm(SlurmCluster):
    """Each host also has its own /tmp, of which it shares ``shared``.

    SkyPilot logs in as root, because it lists the partitions and nodes, which the ordinary user may not.
    Root's home is within ``folder``, because SkyPilot edits the .bashrc and authorized_keys there.
    ``clusters`` has the names of SkyPilot's clusters. A managed job's are the names of its tasks, with its number.
    """

    def __init__(self, folder: Path, shared: Path, clusters: Sequence[str]) -> None:
        self._home = folder / "home"
        self._variables = make_home(self._home)
        self._clusters = clusters
        self._shared = [path for path in (folder, ROOT, shared) if path.is_relative_to("/tmp")]
        super().__init__(folder, home=shared)

    def open(self) -> None:
        users = Path("/etc/passwd").read_text()
        assert ":/root:" in users
        _write(self.folder / "passwd", users.replace(":/root:", f":{self._home}:"))
        for cluster in self._clusters:
            self._install_runtime(cluster)
        super().open()
        ssh = Ssh(self.folder)
        login = self.network.address(CONTROLLER)
        _write(
            self._home / ".slurm/config", f"Host tests\nHostName {login}\nUser root\nIdentityFile {ssh.key}\n"
        )
        self._start("sshd", CONTROLLER, *ssh.server(login, self._variables | self.environment))
        self._until(lambda: "listening" in (self.folder / "sshd.out").read_text())
        # A client would start the server too, but gives it only 60 s.
        settings = (f"{name}={value}" for name, value in self._variables.items())
        self._start("api", CONTROLLER, "env", "-i", *settings, "sky", "api", "start", "--foreground")
        self._until(lambda: "Uvicorn running" in (self.folder / "api.out").read_text(), 600)

    def enter(self, host: str) -> list[str]:
        own = self.folder / f"tmp-{host}"
        own.mkdir(exist_ok=True)
        steps = [["mount", "--bind", self.folder / "passwd", "/etc/passwd"]]
        for path in self._shared:
            inside = own / path.relative_to("/tmp")
            inside.mkdir(parents=True, exist_ok=True)
            steps.append(["mount", "--rbind", path, inside])
        steps.append(["mount", "--rbind", own, "/tmp"])
        script = "".join(f"{shlex.join(map(str, step))} && " for step in steps) + 'exec "$@"'
        return [*super().enter(host), "unshare", "--mount", "sh", "-c", script, "sh"]

    def shell(self, run: ClusterRun) -> Shell:
        """Return a shell on the login host."""
        shell = Shell(run, self.enter(CONTROLLER), self._variables)
        shell.define(f"PATH={ENVIRONMENT}/bin:$PATH")
        return shell

    def install_uv(self, cluster: str) -> None:
        """Put uv into the home of a cluster's nodes, which SkyPilot deletes before a recovery."""
        link = self._home / f".sky_clusters/{cluster}-{_USER}/.local/bin/uv"
        with contextlib.suppress(FileExistsError, FileNotFoundError):
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(ENVIRONMENT / "bin/uv")

    def _install_runtime(self, cluster: str) -> None:
        self.install_uv(cluster)
        packages = next(ENVIRONMENT.glob("lib/*/site-packages"))
        for node in NODES:
            runtime = self.folder / f"tmp-{node}/{cluster}-{_USER}/skypilot-runtime"
            command = [ENVIRONMENT / "bin/python", "-m", "venv", "--without-pip", runtime]
            subprocess.run(command, check=True, timeout=120)
            _write(runtime / packages.relative_to(ENVIRONMENT) / "dependencies.pth", f"{packages}\n")
