"""A real slurmctld and a real slurmd for each node, from Debian's packages. Each has a network namespace of its own.

As at a site, orphans stay in their job, GPUs are resources, and jobs in the partition "first" preempt those in "train".
The PATH chooses the version: see scripts/unpack-slurm.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

from netns import Network, why_impossible
from signalling import kill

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
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
JobAcctGatherType=jobacct_gather/none
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=1000
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_min_interval=100000,requeue_delay=1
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
_STEP_DAEMON = """\
#!{python} -IS
import ctypes, os, sys
ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER
os.execv({program!r}, [{program!r}, *sys.argv[1:]])
"""
"""proctrack/cgroup keeps orphans in their job. So does linuxproc, which needs no cgroups, if slurmstepd adopts them."""


def why_no_slurm() -> str:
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
    """Commands of users run on the controller's host. ``timeout_s`` is SLURM's ``SlurmdTimeout``."""

    def __init__(self, folder: Path, timeout_s: int = 300) -> None:
        self.folder, self.network = folder, Network([CONTROLLER, *NODES])
        self.environment = {"SLURM_CONF": str(folder / "slurm.conf")}
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        address = self.network.address
        nodes = "\n".join(
            f"NodeName={name} NodeAddr={address(name)} NodeHostname={name} CPUs=2 RealMemory=20000"
            + " Gres=gpu:2" * name.startswith("n")
            for name in NODES
        )
        hostname = os.uname().nodename.partition(".")[0]
        text = _CONFIGURATION.format(
            folder=folder,
            hostname=hostname,
            controller=address(CONTROLLER),
            nodes=nodes,
            timeout_s=timeout_s,
        )
        program = shutil.which("slurmstepd")
        if (plugins := Path(program).parents[1] / "plugins").exists():
            text += f"PluginDir={plugins}\n"
            (folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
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

    def open(self) -> None:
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
        options = {"env": os.environ | self.environment, **options}
        command = [*self.network.enter(CONTROLLER), *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, **options).stdout.strip()

    def enter(self, host: str) -> list[str]:
        """Return the command prefix with which the host's daemons start."""
        return self.network.enter(host)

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
        for host in (CONTROLLER, *NODES):
            self.kill_node(host)
        for daemon in self.daemons.values():
            daemon.wait()
        self.network.close()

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
            self.daemons[name] = subprocess.Popen([*self.enter(host), *command], stdout=output, stderr=output)

    def _until(self, condition: object, timeout_s: float = 60) -> None:
        end_s = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < end_s, "".join(
                path.read_text()[-1500:] for path in self.folder.glob("*.out")
            )
            time.sleep(0.1)
