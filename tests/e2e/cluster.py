"""A run of real processes for tests: a Lighthouse and replica groups that can be killed, frozen and restarted."""

from __future__ import annotations

import itertools
import os
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from netns import Network
from support.event_logs import parse_events
from support.forks import COMMANDS, Forked
from support.ports import free_port

from lighthouse.common.security import Security

ROOT = Path(__file__).resolve().parents[2]
TRAINER = Path(__file__).with_name("trainer.py")
HEARTBEAT_MS = 5_000
"""The default of the product, which outlasts the stalls of a busy machine."""
NEVER_MS = 3_600_000
"""With this ``timeout_ms``, even the heartbeat limit outlasts every wait of a test."""
Event = dict[str, Any]
MakeCluster = Callable[..., "Cluster"]


def clusters(folder: Path, make_one: Callable[..., Cluster]) -> Iterator[MakeCluster]:
    """Make clusters whose processes are gone when the test ends; their logs are shown if it fails.

    Args:
        folder: the parent of their folders.
        make_one: takes a folder and the options.
    """
    made: list[Cluster] = []

    def make(**options: object) -> Cluster:
        cluster = make_one(folder / f"cluster{len(made)}", **options)
        made.append(cluster)
        cluster.start_lighthouse()
        return cluster

    yield make
    for cluster in made:
        cluster.close()
        print(cluster.logs())  # pytest shows it only on failure


class Timeout(AssertionError):
    pass


class Cluster:
    """Starts and owns processes; everything is gone after ``close``.

    ``script`` is what each rank runs. With a ``network`` each replica group runs on its host of that name, and the
    Lighthouse on "lighthouse"; without one all are on loopback. ``trainer``: settings of the script.
    ``security``: token and TLS of all processes. ``heartbeat_ms``: the heartbeat limit. By default it follows from
    ``timeout_ms`` if that is given, and is otherwise ``HEARTBEAT_MS``.
    """

    forks = True
    """Ranks are forked by a zygote, as the launcher does it; False: they start cold, as under torchrun."""

    def __init__(
        self,
        folder: Path,
        *,
        min_replicas: int = 1,
        expected: int | None = None,
        network: Network | None = None,
        script: Path = TRAINER,
        security: Security | None = None,
        heartbeat_ms: int | None = None,
        **trainer: object,
    ) -> None:
        self.security = security or Security.resolve()
        self.folder = folder
        self.events_folder = folder / "events"
        self.events_folder.mkdir(parents=True, exist_ok=True)
        self.trainer = trainer_settings(trainer)
        self.timeout_ms = int(self.trainer.get("TRAINER_TIMEOUT_MS", "20000"))
        self._heartbeat_ms = heartbeat_ms or (None if "timeout_ms" in trainer else HEARTBEAT_MS)
        self.processes: dict[str, list[subprocess.Popen[bytes]]] = {}
        self.incarnations: dict[str, str] = {}
        self.started_at: dict[str, float] = {}
        self.lighthouse: subprocess.Popen[bytes] | None = None
        self.network = network
        self.script = script
        self.port = free_port()
        self._min_replicas, self._expected = min_replicas, expected
        self._parsed: dict[str, tuple[str, list[Event]]] = {}

    # --- processes ---------------------------------------------------------------------------------------------

    def environment(self, **more: str) -> dict[str, str]:
        return {
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "TORCHFT_PLUS_EVENTS": str(self.events_folder),
            "OMP_NUM_THREADS": "1",
            "RES_OPTIONS": "timeout:1 attempts:1",
            **self.security.environment(),
            **more,
        }

    def words(self) -> list[str]:
        """Return the arguments that ``python`` runs in each rank."""
        return [str(self.script)]

    def start_lighthouse(self) -> None:
        command = [
            "-m", "lighthouse",
            "--bind", f"{'0.0.0.0' if self.network else '127.0.0.1'}:{self.port}", "--min_replicas", str(self._min_replicas),
            "--timeout_ms", str(self.timeout_ms), "--store", str(self.folder / "lighthouse.sqlite"),
        ]  # fmt: skip
        if self._heartbeat_ms is not None:
            command += ["--heartbeat-timeout-ms", str(self._heartbeat_ms)]
        if self._expected is not None:
            command += ["--expected_replicas", str(self._expected)]
        heard = len(self.lighthouse_events("listening"))
        network = self.network and self.network.namespace("lighthouse")
        log = self.folder / "lighthouse.log"
        self.lighthouse = Forked(command, self.environment(), log, COMMANDS, network=network)
        until(
            lambda: len(self.lighthouse_events("listening")) > heard,
            60,
            "the Lighthouse does not listen",
            self,
        )

    def kill_lighthouse(self) -> None:
        assert self.lighthouse is not None
        self.lighthouse.kill()
        self.lighthouse.wait()

    def start(
        self, replica: str, ranks: int = 1, security: Security | None = None, **trainer: object
    ) -> None:
        """(Re)start a replica group of ``ranks`` processes; ``trainer``, ``security``: settings for this incarnation
        only."""
        host = self.network.address("lighthouse") if self.network else "127.0.0.1"
        master_port = str(free_port())
        incarnation = self.incarnations[replica] = uuid.uuid4().hex
        self.processes[replica] = []
        self.started_at[replica] = time.time()
        for rank in range(ranks):
            environment = self.environment(
                TORCHFT_LIGHTHOUSE=f"{host}:{self.port}", REPLICA_ID=replica, RANK=str(rank), WORLD_SIZE=str(ranks),
                MASTER_ADDR="127.0.0.1", MASTER_PORT=master_port, TORCHFT_PLUS_INCARNATION=incarnation,
                **self.trainer | trainer_settings(trainer), **(security or self.security).environment(),
            )  # fmt: skip
            log = self.folder / f"{replica}.{rank}.log"
            self.processes[replica].append(self._start_rank(replica, environment, log))

    def _start_rank(self, replica: str, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
        if self.forks:
            return Forked(
                self.words(), environment, log, network=self.network and self.network.namespace(replica)
            )
        with log.open("ab") as file:
            return subprocess.Popen(
                [*self._enter(replica), sys.executable, *self.words()],
                env=environment,
                stdout=file,
                stderr=file,
            )

    def kill(self, replica: str, rank: int | None = None) -> float:
        """SIGKILL a group (or one rank of it); returns the time."""
        for process in self._of(replica, rank):
            process.kill()
        when = time.time()
        for process in self._of(replica, rank):
            process.wait()
        return when

    def signal(self, replica: str, number: signal.Signals, rank: int | None = None) -> float:
        for process in self._of(replica, rank):
            process.send_signal(number)
        return time.time()

    def wait(self, replica: str, timeout_s: float = 60) -> int:
        """Wait for all ranks of a group to exit. Return the worst status."""
        end = time.monotonic() + timeout_s
        return max(
            (process.wait(max(0.1, end - time.monotonic())) for process in self.processes[replica]), key=abs
        )

    def close(self) -> None:
        everything = [process for group in self.processes.values() for process in group]
        for process in [*everything, *([self.lighthouse] if self.lighthouse else [])]:
            if process.poll() is None:
                process.kill()
            process.wait()

    def _enter(self, host: str) -> list[str]:
        return self.network.enter(host) if self.network else []

    def _of(self, replica: str, rank: int | None) -> list[subprocess.Popen[bytes]]:
        group = self.processes[replica]
        return group if rank is None else [group[rank]]

    # --- events --------------------------------------------------------------------------------------------------

    def events(self, replica: str, kind: str | None = None, rank: int = 0) -> list[Event]:
        return self.read(f"{replica}.{rank}.jsonl", kind)

    def lighthouse_events(self, kind: str) -> list[Event]:
        return self.read("lighthouse.jsonl", kind)

    def read(self, name: str, kind: str | None = None) -> list[Event]:
        """Events in the file ``name`` of the event folder."""
        path = self.events_folder / name
        if not path.exists():
            return []
        # Tests poll their logs, so each line is parsed only once.
        text = path.read_text(encoding="utf-8")
        known, found = self._parsed.get(name, ("", []))
        if not text.startswith(known):
            known, found = "", []
        found = found + parse_events(text[len(known) :])
        self._parsed[name] = (text[: text.rfind("\n") + 1], found)
        return [event for event in found if kind is None or event["kind"] == kind]

    def step(self, replica: str) -> int:
        return max((event["step"] for event in self.events(replica, "commit")), default=0)

    def until_step(self, replica: str, step: int, timeout_s: float = 60) -> None:
        until(lambda: self.step(replica) >= step, timeout_s, f"{replica} did not reach step {step}", self)

    def until_event(self, replica: str, kind: str, timeout_s: float = 60, after: float = 0.0) -> Event:
        def found() -> bool:
            return any(event["time"] > after for event in self.events(replica, kind))

        until(found, timeout_s, f"{replica} has no event {kind}", self)
        return next(event for event in self.events(replica, kind) if event["time"] > after)

    def assert_digests_equal(
        self, replicas: list[str], ranks: int = 1, at_least: int = 1, since: int = 0
    ) -> int:
        """Every (step, quorum_id) from step ``since`` on has one digest over all replicas, for each group rank; returns how
        many were compared. A group that ends digests its whole state, even where the others digest one slice."""
        compared = 0
        for rank in range(ranks):
            seen: dict[tuple[int, int, int], dict[str, set[str]]] = {}
            for replica in replicas:
                for event in self.events(replica, "digest", rank):
                    key = (event["step"], event["quorum_id"], event.get("slices", 1))
                    seen.setdefault(key, {}).setdefault(event["digest"], set()).add(replica)
            for (step, quorum_id, _), digests in sorted(seen.items()):
                if step < since:
                    continue
                assert len(digests) == 1, f"rank {rank}, step {step}, quorum {quorum_id}: {digests}"
                compared += sum(len(who) for who in digests.values()) > 1
        assert compared >= at_least, f"only {compared} digests were compared"
        return compared

    def assert_no_step_lost(self, replica: str, since: float = 0.0) -> None:
        """Each incarnation of a group commits consecutive steps, contributes to each once it is in sync, and has no
        computed step refused. Losses before ``since`` are ignored.
        """
        in_sync, last = False, 0
        for event in self.events(replica):
            kind = event["kind"]
            if kind == "start":
                in_sync, last = False, 0
            elif kind == "quorum" and last == 0:
                in_sync, last = event["in_sync"], event["base_step"]
            elif kind == "in_sync":
                in_sync = True
            elif kind == "catching_up" and event["time"] < since:
                in_sync, last = False, event["base_step"]
            elif kind == "commit":
                assert event["step"] == last + 1, f"{replica} committed {event['step']} after {last}"
                assert event["contributed"] == in_sync, (
                    f"{replica}, step {event['step']}: contributed {event['contributed']}"
                )
                last = event["step"]
            assert kind != "refused" or event["time"] < since, f"{replica} lost a step: {event}"

    def longest_gap(self, replica: str, start: float, end: float) -> float:
        """Longest time between two commits around [start, end], in seconds."""
        times = [event["time"] for event in self.events(replica, "commit")]
        pairs = itertools.pairwise(times)
        return max((b - a for a, b in pairs if b >= start and a <= end), default=0.0)

    def logs(self) -> str:
        return "\n".join(
            f"== {path.name}\n{path.read_text(errors='replace')[-3000:]}"
            for path in sorted(self.folder.glob("*.log"))
        )


def trainer_settings(settings: dict[str, object]) -> dict[str, str]:
    return {f"TRAINER_{name.upper()}": str(value) for name, value in settings.items()}


def until(condition: Callable[[], bool], timeout_s: float, what: str, cluster: Cluster | None = None) -> None:
    """Wait for a condition on other processes' files."""
    end = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > end:
            raise Timeout(f"{what} within {timeout_s} s" + (f"\n{cluster.logs()}" if cluster else ""))
        time.sleep(0.02)


def started(make: MakeCluster, groups: list[str], ranks: int = 1, **options: object) -> Cluster:
    cluster = make(expected=len(groups), **options)
    for group in groups:
        cluster.start(group, ranks)
    for group in groups:
        cluster.until_step(group, 3, timeout_s=90)
    return cluster


def end(cluster: Cluster, groups: list[str]) -> None:
    """Wait until all groups train, let them commit six steps together, and stop them gracefully."""
    for more in (1, 6):  # The others may be any number of steps ahead when a restarted group first commits.
        together = max(cluster.step(group) for group in groups) + more
        for group in groups:
            cluster.until_step(group, together)
    for group in groups:
        cluster.signal(group, signal.SIGTERM)
    for group in groups:
        assert cluster.wait(group, 60) == 0, cluster.logs()


def finish(cluster: Cluster, groups: list[str], survivors: list[str], ranks: int = 1) -> None:
    """End the run once five digests can be compared. Check those, and that no survivor lost a step."""
    until(
        lambda: cluster.assert_digests_equal(groups, ranks, at_least=0) >= 5, 60, "too few digests", cluster
    )
    end(cluster, groups)
    for survivor in survivors:
        cluster.assert_no_step_lost(survivor)
    cluster.assert_digests_equal(groups, ranks, at_least=5)
