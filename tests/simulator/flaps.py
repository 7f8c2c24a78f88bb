"""Schedules of links that keep going down and coming back, with the product's default timeouts (rule L19)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random
from typing import Any

from simulator.cluster import Cluster
from simulator.fabric import LinkFault, Symptom
from simulator.launcher import Launcher
from simulator.network import LIGHTHOUSE_ADDRESS
from simulator.world import Settings
from torchft_plus.pb import peer_pb2 as pb

MINUTE_MS = 60_000
_FOR_GOOD_MS = 10**12


@dataclass(frozen=True, slots=True)
class Flap:
    """One flapping fault. Groups are given by their indices."""

    culprits: tuple[int, ...]
    down_ms: int
    up_ms: int
    symptom: Symptom = Symptom.ERROR_AT_CULPRIT
    error_ms: int = 0
    """How long an error takes to appear."""
    peer: int | None = None
    """The other end, if only one link is affected."""
    spares_tests: bool = False
    """See ``LinkFault``."""
    cuts_everything: bool = False
    """If True, the host has one NIC for all traffic, so it also loses the Lighthouse. There is then no symptom."""

    def begin(self, cluster: Cluster) -> None:
        """Take the link down for the first time."""
        hosts = {_host(index) for index in self.culprits}
        if self.cuts_everything:
            for host in sorted(hosts):
                self._switch_host(cluster, host, is_down=True)
            return
        peers = None if self.peer is None else frozenset({_host(self.peer)})
        fault = LinkFault(hosts, self.symptom, peers, delay_ms=self.error_ms, spares_tests=self.spares_tests)
        cluster.fabric.flap(fault, self.down_ms, self.up_ms)

    def _switch_host(self, cluster: Cluster, host: str, is_down: bool) -> None:
        others = [LIGHTHOUSE_ADDRESS, *map(_host, range(cluster.world.settings.groups))]
        pairs = [pair for other in others if other != host for pair in ((host, other), (other, host))]
        if is_down and cluster.fabric.machine(host) != host:
            return  # The group has moved.
        (cluster.network.cut_off if is_down else cluster.network.heal)(pairs)
        delay_ms = self.down_ms if is_down else self.up_ms
        cluster.world.scheduler.after(delay_ms, self._switch_host, cluster, host, not is_down)


@dataclass(frozen=True, slots=True)
class Schedule:
    """All faults of one run."""

    flaps: tuple[Flap, ...]
    lasts_ms: int = 30 * MINUTE_MS
    begins_ms: int = MINUTE_MS
    lighthouse_dies_ms: tuple[int, ...] = ()
    culprit_dies_ms: tuple[int, ...] = ()

    def dead_for_good(self) -> Schedule:
        """Return the same faults, except that no link comes back and every test shows that."""
        flaps = (replace(flap, down_ms=_FOR_GOOD_MS, spares_tests=False) for flap in self.flaps)
        return replace(self, flaps=tuple(flaps))

    def inject(self, cluster: Cluster, launcher: Launcher) -> None:
        """Plan the faults. Call it at the start of the run."""
        after = cluster.world.scheduler.after
        for flap in self.flaps:
            after(self.begins_ms, flap.begin, cluster)
        for at_ms in self.lighthouse_dies_ms:
            after(at_ms, lambda: launcher.lighthouse.die("crashed"))
        for at_ms in self.culprit_dies_ms:
            after(at_ms, lambda: launcher.groups[f"replica_{self.flaps[0].culprits[0]}"].end("killed"))


def settings_of(seed: int) -> Settings:
    """Return the settings of a run with flapping links."""
    random = Random(f"flapping run {seed}")
    groups = random.choice((2, 3, 4, 4, 5, 6))
    step_ms = random.randint(5_000, 15_000)
    kind: dict[str, Any] = random.choice(
        (
            {},
            {"min_replica_size": groups - 1},
            {"window": 5, "compute_ms": (step_ms // 3, step_ms // 2)},
            {"batch": pb.BatchPolicy(shards=groups, top_up=True)},
        )
    )
    settings = Settings(seed, groups, busy_timeout_ms=30 * MINUTE_MS, watchdog=True, flapping=True)
    return settings.but(
        expected_replicas=groups,
        slow_message_chance=0.0,
        compute_ms=(step_ms, step_ms + 200),
        spare_hosts=random.choice((0, 1, 2)),
    ).but(**kind)


def schedule_of(settings: Settings) -> Schedule:
    """Return the faults for ``settings``: a NIC, two NICs or a link, and sometimes a restart."""
    random = Random(f"flaps {settings.seed}")
    first, second = random.sample(range(settings.groups), 2)

    def flap(culprit: int, **details: Any) -> Flap:
        down_ms, up_ms = (round(1000 * 2 ** random.uniform(0, 7)) for _ in range(2))
        symptom = random.choice(list(Symptom))
        return Flap((culprit,), down_ms, up_ms, symptom, random.choice((0, 5_000, 30_000)), **details)

    choices: list[tuple[Flap, ...]] = [
        (flap(first),),
        (flap(first),),
        (flap(first, peer=second),),
        (flap(first, cuts_everything=True),),
    ]
    if settings.groups > 4 and settings.min_replica_size == 1:
        choices.append((flap(first), flap(second)))
    at_ms = (random.randint(2 * MINUTE_MS, 20 * MINUTE_MS),)
    restarts: dict[str, Any] = random.choice(({}, {"lighthouse_dies_ms": at_ms}, {"culprit_dies_ms": at_ms}))
    return Schedule(random.choice(choices), **restarts)


def _host(index: int) -> str:
    return f"host_replica_{index}"
