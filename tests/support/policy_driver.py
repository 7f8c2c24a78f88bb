"""Drives a restart policy directly."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.interface import (
    Emit,
    GroupGone,
    HostUp,
    Limits,
    PolicyEffect,
    PolicyEvent,
    Progressed,
    RankExited,
    Say,
    Start,
    StopRequested,
    Terminate,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

A, B, C = IDS = ("a", "b", "c")
GRACE_MS = 15_000
LIMITS = Limits(RestartOptions(), GRACE_MS, 1, 1_800_000)
STOP = StopRequested("Interrupted.")


class Policy(RestartPolicy):
    """A policy whose groups run, and which is validated after every event."""

    def __init__(
        self,
        ids: tuple[str, ...] = IDS,
        ranks: int = 1,
        trained: str = "",
        spares: tuple[str, ...] = (),
        limits: Limits = LIMITS,
        min_replicas: int = 1,
        **options: Any,
    ) -> None:
        limits = replace(limits, restarts=RestartOptions(**options), min_replicas=min_replicas)
        super().__init__(ids, ranks, hosts_of(ids) + spares, limits)
        assert self.at(0, *map(HostUp, hosts_of(ids) + spares)) == [] and self.deadline_ms() == 0
        assert self.tick(0) == [start(one) for one in ids]
        assert self.at(0, *map(Progressed, trained)) == []
        assert self.deadline_ms() is None

    def at(self, now_ms: int, *events: PolicyEvent) -> list[PolicyEffect]:
        effects: list[PolicyEffect] = []
        for event in events:
            effects += self.handle(event, now_ms)
            self.validate()
        return effects

    def next_at(self, now_ms: int) -> list[PolicyEffect]:
        """Return the effects of the next deadline, which must be exactly at ``now_ms``."""
        assert self.deadline_ms() == now_ms and self.tick(now_ms - 1) == []
        effects = self.tick(now_ms)
        self.validate()
        return effects

    def die(self, who: str, now_ms: int, status: int = -9, injected: bool = False) -> list[PolicyEffect]:
        return self.at(now_ms, RankExited(who, 0, status, False, injected), GroupGone(who, injected))

    def finish(self, who: str, now_ms: int) -> list[PolicyEffect]:
        return self.at(now_ms, *(exited(who, rank, 0, True) for rank in range(self._ranks)), gone(who))


def hosts_of(ids: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(f"host_{one}" for one in ids)


def start(who: str) -> Start:
    return Start(who, (f"host_{who}",))


def exited(who: str, rank: int = 0, status: int = -9, finished: bool = False) -> RankExited:
    return RankExited(who, rank, status, finished, injected=False)


def gone(who: str) -> GroupGone:
    return GroupGone(who, injected=False)


def terminated(*ids: str) -> list[PolicyEffect]:
    return [effect for who in ids for effect in (Emit("stopping", {"replica_id": who}), Terminate(who))]


def given_up(why: str) -> Say:
    return Say(f"{why}, and will not be restarted; see its log.")
