"""A real slurmctld and a real slurmd for each node, from Debian's packages. Each has a network namespace of its own.

It is set up like a site's. Jobs belong to an ordinary user, who sees neither partitions nor nodes. A task that fails ends
its step, GPUs are resources, and jobs in the partition "first" preempt those in "train". If the machine lets us use version 1
of cgroups, they track and limit the jobs. Otherwise orphans still stay in their job, but nothing is limited.

    with running_cluster(tmp_path) as slurm:
        job = slurm.ask_as_user("sbatch", "--parsable", "job.sh")
        slurm.ask("scontrol", "requeue", job)  # As the administrator.
"""

from __future__ import annotations

import compileall
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

from netns import Network, why_impossible
from signalling import kill
from slurm_site import UID, USER, Hosts, hand_over

_ROOT = Path(__file__).parents[2]
_NEWER_PROGRAMS = _ROOT / ".venv-slurm/bin"
_CPUS = 2
CONTROLLER = "ctl"
NODES = ("b1", "b2", "n1", "n2", "n3", "n4")
_CONFIGURATION = """\
ClusterName=tests
SlurmctldHost={hostname}({controller})
SlurmUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool-%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd-%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmctldDebug=verbose
SlurmdLogFile={folder}/slurmd-%n.log
MpiDefault=none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=1000
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=2,sched_min_interval=100000,requeue_delay=1
SlurmdTimeout={timeout_s}
ReturnToService=2
KillWait=120
MessageTimeout=30
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
GresTypes=gpu
MailProg=/bin/true
{nodes}
PartitionName=batch Nodes=b[1-2] MaxTime=INFINITE State=UP
PartitionName=train Nodes=n[1-4] Default=YES MaxTime=INFINITE State=UP
PartitionName=first Nodes=n[1-4] PriorityTier=5 MaxTime=INFINITE State=UP
"""
_SITE = {
    "KillOnBadExit": "1",
    "PrivateData": "jobs,nodes,partitions",
    "PartitionName": "DEFAULT Hidden=YES",
}
_WITH_CGROUPS = {"ProctrackType": "proctrack/cgroup", "TaskPlugin": "task/cgroup"}
_WITHOUT_CGROUPS = {"ProctrackType": "proctrack/linuxproc", "TaskPlugin": "task/none"}
_LOGS = ("TEST_WORK_LOG", "TEST_NETWORK_LOG")
"""The variables that name the files of the work counter and the network guard."""
_STEP_DAEMON = """\
#!{python} -IS
import ctypes, os, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
os.execv({program!r}, [{program!r}, *sys.argv[1:]])
"""
"""proctrack/cgroup keeps orphans in their job. So does linuxproc, which needs no cgroups, if slurmstepd adopts them."""


def why_no_slurm(*, newer: bool = False) -> str:
    if newer and not _NEWER_PROGRAMS.exists():
        return "the newer SLURM is missing: run scripts/unpack-slurm .venv-slurm"
    missing = [name for name in ("slurmctld", "slurmd", "srun", "munged") if shutil.which(name) is None]
    return (
        f"{', '.join(missing)} not found: install slurmctld, slurmd, slurm-client and munge"
        if missing
        else why_impossible()
    )


def _start_order(pid: int) -> tuple[int, int]:
    """Process ids alone would not do, because they wrap around."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19]), pid
    except OSError:  # It has just ended.
        return 0, pid


def kill_host(host: str) -> float:
    """Kill all processes of a ``Network``'s host at once, and return the time.

    None may notice another's end: a child of srun would cancel its step. So parents stop first, and die last.
    """
    listed = subprocess.run(["ip", "netns", "pids", Network.namespace(host).name], capture_output=True)
    oldest_first = sorted(map(int, listed.stdout.split()), key=_start_order)
    since = kill(oldest_first, signal.SIGSTOP)
    kill(oldest_first[::-1])
    return since


class SlurmCluster:
    """Commands run on the controller's host.

    Args:
        folder: an empty folder for the cluster's own files. Its path must be short enough for a socket.
        timeout_s: SLURM's ``SlurmdTimeout``.
        home: the user's folder, which all hosts share. It becomes the user's property.
        newer: run the version in .venv-slurm, instead of the one on the PATH.
        settings: further lines of slurm.conf. They replace those of ``_SITE``, and an empty value removes one.
    """

    def __init__(
        self,
        folder: Path,
        timeout_s: int = 300,
        *,
        home: Path | None = None,
        newer: bool = False,
        settings: Mapping[str, str] = {},
    ) -> None:
        self.folder = folder
        self.home = home or folder / USER
        self.network = Network([CONTROLLER, *NODES])
        self.environment = {"SLURM_CONF": str(folder / "slurm.conf")}
        if newer:
            self.environment["PATH"] = f"{_NEWER_PROGRAMS}{os.pathsep}{os.environ['PATH']}"
        self._settings = settings
        self._hosts = Hosts(folder)
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        address = self.network.address
        nodes = "\n".join(
            f"NodeName={name} NodeAddr={address(name)} NodeHostname={name} CPUs={_CPUS} RealMemory=20000"
            + " Gres=gpu:2" * name.startswith("n")
            for name in NODES
        )
        text = _CONFIGURATION.format(
            folder=folder,
            hostname=CONTROLLER,
            controller=address(CONTROLLER),
            nodes=nodes,
            timeout_s=timeout_s,
        )
        program = shutil.which("slurmstepd", path=self.environment.get("PATH"))
        self._installation = Path(program).parents[1]
        if (plugins := self._installation / "plugins").exists():
            text += f"PluginDir={plugins}\n"
            (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        else:
            # Debian's has no such value. It would find a machine's version 2, and ask systemd for a scope.
            (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        (folder / "slurmstepd").write_text(_STEP_DAEMON.format(python=sys.executable, program=program))
        (folder / "slurmstepd").chmod(0o755)
        for number in range(2):
            (folder / f"gpu{number}").symlink_to(os.devnull)
        (folder / "gres.conf").write_text(
            f"NodeName=n[1-4] Name=gpu File={folder}/gpu[0-1] Flags=amd_gpu_env\n"
        )
        (folder / "slurm.conf").write_text(text)
        (folder / "key").write_bytes(os.urandom(128))
        (folder / "key").chmod(0o600)

    @property
    def has_cgroups(self) -> bool:
        """Whether cgroups track the jobs, and limit their memory."""
        return self._hosts.has_cgroups

    def open(self) -> None:
        self._open_hosts()
        self._configure_site()
        files = (f"--{name}={self.folder}/munge.{name}" for name in ("pid-file", "log-file", "seed-file"))
        self._start(
            "munge",
            CONTROLLER,
            "munged",
            "-F",
            "-f",
            f"--key-file={self.folder}/key",
            f"-S{self.folder}/munge",
            *files,
        )
        self._until((self.folder / "munge").exists)
        self.start_controller()
        for node in NODES:
            self.start_node(node)
        self._until(
            lambda: self.ask("sinfo", "-hN", "-pbatch,train", "-o%t").split() == ["idle"] * len(NODES)
        )

    def start_controller(self) -> None:
        self._start(CONTROLLER, CONTROLLER, "slurmctld", "-D", "-i", "-f", self.environment["SLURM_CONF"])
        self._until(lambda: "UP" in self.ask("scontrol", "ping"))

    def start_node(self, node: str) -> None:
        """Pass the configuration as an absolute path on the command line, or slurmstepd hangs."""
        files = ("-f", self.environment["SLURM_CONF"], "-d", str(self.folder / "slurmstepd"))
        self._start(node, node, "slurmd", "-D", "-N", node, *files)

    def ask(self, *words: str, **options: object) -> str:
        """Run a command as the administrator, who sees everything, and return its output."""
        options = {"env": os.environ | self.environment, **options}
        command = [*self.network.enter(CONTROLLER), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, **options).stdout.strip()

    def ask_as_user(self, *words: str, **options: object) -> str:
        """Run a command as the user, by default in ``home``. It must succeed. Return its output."""
        options = {"cwd": self.home, "stdin": subprocess.DEVNULL, "timeout": 240, **options}
        done = subprocess.run([*self.as_user(), *words], capture_output=True, text=True, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    def as_user(self) -> list[str]:
        """Give the user all that is now in ``home``, and return the command prefix for the user's login shell.

        The command keeps its pid, its folder, and all variables but those that describe the account and the cluster.
        """
        hand_over(self.home)
        account = {"HOME": self.home, "USER": USER, "LOGNAME": USER, "TMPDIR": self.folder / "tmp"}
        roots_own = (f"--unset={name}" for name in os.environ if name.startswith("XDG_"))
        variables = (f"{name}={value}" for name, value in (account | self.environment).items())
        login = [*self.network.enter(CONTROLLER), *self._hosts.enter(CONTROLLER, UID)]
        return [*login, "env", *roots_own, *variables]

    def enter(self, host: str) -> list[str]:
        """Return the command prefix with which the host's daemons start."""
        return [*self.network.enter(host), *self._hosts.enter(host)]

    def kill_node(self, node: str) -> float:
        return kill_host(node)

    def fail_node(self, node: str) -> float:
        """Kill the node and mark it as down, without waiting for ``SlurmdTimeout``. Return the time of the kill."""
        self.ask("scontrol", "setdebugflags", "+agent")  # Log the end of each request, for ``repair_node``.
        since = self.kill_node(node)
        self.ask("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=SlurmdTimeout")
        return since

    def repair_node(self, node: str) -> None:
        """Bring a node back after ``fail_node``, once slurmctld has given up killing the steps that it had.

        slurmctld tries for ten seconds. If the node is no longer down by then, it repeats the requests a minute later.
        A requeued job numbers its steps from 0 again, so they would kill its new steps on that node. At a site, the
        hold of a requeued job outlasts that minute.
        """
        self._until(lambda: not self._is_killing_steps())
        self.ask("scontrol", "setdebugflags", "-agent")
        self.start_node(node)
        self.ask("scontrol", "update", f"NodeName={node}", "State=RESUME")

    def start_requeued(self, job: str) -> None:
        """End the hold of a requeued job, which is two minutes by default.

        slurmd refuses a credential from the second in which it revoked the last one. That was no later than the
        requeue, which SLURM records as the time of submission.
        """
        environment = os.environ | self.environment | {"SLURM_TIME_FORMAT": "%s"}
        requeued_s = int(self.ask("squeue", "-ho%V", "-j", job, env=environment) or 0)
        self._until(lambda: time.time() >= requeued_s + 1)
        self.ask("scontrol", "update", f"JobId={job}", "StartTime=now")

    def close(self) -> None:
        self._hosts.thaw()
        for host in (CONTROLLER, *NODES):
            self.kill_node(host)
        for daemon in self.daemons.values():
            daemon.wait()
        self.network.close()
        self._hosts.close()

    def _open_hosts(self) -> None:
        self.folder.chmod(0o755)
        (self.folder / "tmp").mkdir()
        (self.folder / "tmp").chmod(0o1777)
        self.home.mkdir(exist_ok=True)
        hand_over(self.home)
        if not sys.dont_write_bytecode:  # The user cannot store it, and would compile in every process.
            for package in ("torchft_plus", "lighthouse"):
                compileall.compile_dir(_ROOT / package, quiet=2)
        python = map(Path, (sys.executable, sys.prefix, sys.base_prefix))
        logs = (Path(os.environ[name]) for name in _LOGS if name in os.environ)
        shown = [self.folder, self.home, self._installation, _ROOT, *_ROOT.glob(".venv*"), *python, *logs]
        # With a closed folder on the PATH, a missing program raises PermissionError, which TorchTitan does not expect.
        shown += (Path(entry) for entry in os.get_exec_path() if os.path.isabs(entry))
        addresses = {host: self.network.address(host) for host in (CONTROLLER, *NODES)}
        self._hosts.open(addresses, NODES, self.home, filter(Path.exists, shown))

    def _configure_site(self) -> None:
        """Complete the configuration, now that it is known whether the nodes have cgroups."""
        tracking = _WITH_CGROUPS if self.has_cgroups else _WITHOUT_CGROUPS
        settings = {**_SITE, **tracking, **self._settings}
        lines = "".join(f"{key}={value}\n" for key, value in settings.items() if value)
        file = self.folder / "slurm.conf"
        file.write_text(lines + file.read_text())
        if self.has_cgroups:
            # On a larger machine, all nodes would crowd onto its first cores.
            cores_match = os.cpu_count() == len(os.sched_getaffinity(0)) == _CPUS
            (self.folder / "cgroup.conf").write_text(
                f"CgroupPlugin=cgroup/v1\nConstrainRAMSpace=yes\nConstrainCores={'yes' if cores_match else 'no'}\n"
            )

    def _is_killing_steps(self) -> bool:
        """Return whether slurmctld is still sending a request to kill a failed node's step."""
        log = (self.folder / "slurmctld.log").read_text()
        begun = re.findall(r"Killing .*StepId=.* failed node", log)
        ended = re.findall(r"end agent .*msg_type:REQUEST_TERMINATE_TASKS", log)
        return len(ended) < len(begun)

    def _start(self, name: str, host: str, *command: str) -> None:
        if name in self.daemons:
            self.daemons[name].wait(30)
        with (self.folder / f"{name}.out").open("ab") as output:
            self.daemons[name] = subprocess.Popen(
                [*self.enter(host), *command], env=os.environ | self.environment, stdout=output, stderr=output
            )

    def _until(self, condition: object, timeout_s: float = 60) -> None:
        end_s = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < end_s, "".join(
                path.read_text()[-1500:] for path in self.folder.glob("*.out")
            )
            time.sleep(0.1)


@contextlib.contextmanager
def running_cluster(home: Path, **options: object) -> Iterator[SlurmCluster]:
    """Start a cluster, and remove it afterwards. ``options`` are those of ``SlurmCluster``."""
    with (
        tempfile.TemporaryDirectory(prefix="slurm") as folder,
        contextlib.closing(SlurmCluster(Path(folder), home=home, **options)) as cluster,
    ):
        cluster.open()
        yield cluster
