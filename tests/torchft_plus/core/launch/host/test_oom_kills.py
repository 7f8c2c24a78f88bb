"""Tests that the agent distinguishes OOM kills from other kills, in a real cgroup and with sample cgroup files."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launching import eventually

from lighthouse.common.events import EventLog
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.host import agent as agent_module
from torchft_plus.core.launch.host import oom_kills
from torchft_plus.core.launch.host.oom_kills import MemoryCgroup, OomKills, find_cgroup
from torchft_plus.pb import host_pb2 as pb

LIMIT_BYTES = 64 << 20
EAT = f"{sys.executable} -I -S -c 'kept = [b\"1\" * (8 << 20) for _ in range(32)]'"


@pytest.fixture
def limited() -> Iterator[Path]:
    """A new cgroup below the test's own. As under SLURM, the limit is on its parent."""
    name = f"torchft-plus-test-{os.getpid()}"
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    own = {controllers: path for _, controllers, path in lines}
    if "memory" in own:
        parent = Path(f"/sys/fs/cgroup/memory{own['memory']}", name)
        settings = {"memory.limit_in_bytes": LIMIT_BYTES, "memory.swappiness": 0}
    else:
        parent = Path(f"/sys/fs/cgroup{own.get('', '/')}", name)
        settings = {"memory.max": LIMIT_BYTES, "memory.swap.max": 0}
    try:
        try:
            parent.mkdir()
            for file, value in settings.items():
                with (parent / file).open("r+") as setting:
                    setting.write(str(value))
            (parent / "step").mkdir()
        except OSError as error:
            pytest.skip(f"this kernel has no memory cgroup below which the test may make its own: {error}")
        yield parent / "step"
    finally:
        for folder in (parent / "step", parent):
            eventually(lambda folder=folder: is_removed(folder))


def is_removed(cgroup: Path) -> bool:
    try:
        cgroup.rmdir()
    except OSError:
        return not cgroup.exists()
    return True


class Host:
    """An agent whose ranks run in ``cgroup``, which it takes for its own."""

    def __init__(self, folder: Path, cgroup: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.join = f"echo $$ >{cgroup}/cgroup.procs"
        with subprocess.Popen(["sh", "-c", "read _"], stdin=subprocess.PIPE) as member:
            (cgroup / "cgroup.procs").write_text(str(member.pid))
            found = find_cgroup(Path(f"/proc/{member.pid}"))
        monkeypatch.setattr(agent_module, "find_cgroup", lambda: found)
        monkeypatch.setattr(
            agent_module, "reap_orphans", lambda: None
        )  # Other tests' children are not its own.
        self._script = folder / "rank.sh"
        program = {"command": ["sh", str(self._script)], "preload": [], "zygote": False}
        run = RunFile.from_document(folder, {"launch": program})
        self.agent = agent_module.HostAgent(run, folder, os.environ, EventLog(None, "agent"))
        self.agent.lighthouse_address = "unused"
        self._states: dict[str, pb.IncarnationState] = {}

    def start(self, name: str, script: str) -> int:
        self._script.write_text(f"{self.join}\n{script}\n")
        self.agent.execute(pb.HostOrder(start=pb.StartIncarnation(incarnation=name, number=1)))
        eventually(lambda: self.poll() and name in self._states)
        return self._states[name].pids[0]

    def poll(self) -> bool:
        self._states |= {state.incarnation: state for state in self.agent.poll(0)}
        return True

    def end_of(self, name: str) -> tuple[int, bool, int]:
        eventually(lambda: self.poll() and self._states[name].gone)
        (exit_,) = self._states[name].exits
        return exit_.status, exit_.out_of_memory, exit_.memory_limit_bytes

    def kill_bystander(self) -> None:
        assert subprocess.run(["sh", "-c", f"{self.join}; exec {EAT}"], check=False).returncode == -9


def test_only_the_kernels_victim_has_run_out_of_memory(tmp_path, limited, monkeypatch) -> None:
    host = Host(tmp_path, limited, monkeypatch)
    try:
        host.start("hungry", f"exec {EAT}")
        assert host.end_of("hungry") == (-9, True, LIMIT_BYTES)

        os.kill(host.start("right after it", "exec sleep 600"), signal.SIGKILL)
        assert host.end_of("right after it") == (-9, False, 0)

        host.start("wrapped", f"{EAT}; exit $?")
        assert host.end_of("wrapped") == (137, True, LIMIT_BYTES)

        pid = host.start("after a bystander", "exec sleep 600")
        host.kill_bystander()
        host.poll()
        stale_s = time.monotonic() + oom_kills._FRESH_S
        eventually(lambda: host.poll() and time.monotonic() > stale_s)
        os.kill(pid, signal.SIGKILL)
        assert host.end_of("after a bystander") == (-9, False, 0)

        host.start("ours", "exec sleep 600")
        host.kill_bystander()
        host.agent.execute(pb.HostOrder(signal=pb.SignalIncarnation(incarnation="ours", signal="SIGKILL")))
        assert host.end_of("ours") == (-9, False, 0)
    finally:
        eventually(host.agent.close)


V1 = "cgroup cgroup rw,memory"
V2 = "cgroup2 cgroup2 rw"
EVENTS = "low 0\noom 9\noom_kill 3\noom_group_kill 0\n"
CONTROL = "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"
LAYOUTS = {
    "v2 with the limit above": (
        ("0::/job/step", "/", V2),
        {"job/step/memory.events": EVENTS, "job/step/memory.max": "max\n", "job/memory.max": "4096\n"},
        ("job/step", 4096),
    ),
    "v2 with the controller above": (
        ("0::/job/step", "/", V2),
        {"job/step/cgroup.procs": "", "job/memory.events": EVENTS, "job/memory.max": "max\n"},
        ("job", 0),
    ),
    "v2 in a namespace": (("0::/", "/", V2), {"memory.events": EVENTS, "memory.max": "4096\n"}, ("", 4096)),
    "v2 at the machine's root": (("0::/", "/", V2), {"cgroup.procs": ""}, None),
    "v2 outside its namespace": (("0::/../other", "/", V2), {"memory.events": EVENTS}, None),
    "v1 with only a container's cgroup mounted": (
        ("4:memory:/docker/a\n0::/", "/docker/a", V1),
        {"memory.oom_control": CONTROL, "memory.stat": "cache 1\nhierarchical_memory_limit 4096\n"},
        ("", 4096),
    ),
    "v1 without a limit": (
        ("4:memory:/job", "/", V1),
        {"job/memory.oom_control": CONTROL, "job/memory.stat": f"hierarchical_memory_limit {2**63 - 4096}\n"},
        ("job", 0),
    ),
    "v1 at the machine's root": (
        ("4:memory:/", "/", V1),
        {"memory.oom_control": CONTROL, "release_agent": ""},
        None,
    ),
    "v1 with another's mount": (("4:memory:/", "/../..", V1), {"memory.oom_control": CONTROL}, None),
    "nonsense": (("nonsense", "/", V2), {"memory.events": EVENTS}, None),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_the_cgroup_and_its_limit_are_found(tmp_path: Path, layout: str) -> None:
    (membership, root, file_system), files, expected = LAYOUTS[layout]
    mount = tmp_path / "mount"
    (tmp_path / "cgroup").write_text(membership + "\n")
    (tmp_path / "mountinfo").write_text(f"40 36 0:36 {root} {mount} rw shared:9 - {file_system}\n")
    for name, text in files.items():
        (mount / name).parent.mkdir(parents=True, exist_ok=True)
        (mount / name).write_text(text)
    cgroup = find_cgroup(tmp_path)
    kills = OomKills(cgroup)
    assert not kills.claim()
    if expected is None:
        assert cgroup is None
        return
    assert (cgroup.folder, kills.limit_bytes()) == (mount / expected[0], expected[1])
    cgroup.counter.write_text(cgroup.counter.read_text().replace("oom_kill 3", "oom_kill 4"))
    assert [kills.claim(), kills.claim()] == [True, False]


def test_a_count_that_was_unreadable_before_proves_nothing(tmp_path: Path) -> None:
    cgroup = MemoryCgroup(tmp_path, tmp_path, 2)
    kills = OomKills(cgroup)
    cgroup.counter.write_text(EVENTS)
    assert not kills.claim()
