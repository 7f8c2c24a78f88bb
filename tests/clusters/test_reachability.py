"""When a silent host counts as lost, and how the launcher handles its agents' reports."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from lighthouse.common.events import EventLog
from lighthouse.common.messages import Process
from lighthouse.history.incarnation_health import IncarnationHealth
from lighthouse.history.progress import Activity, ReplicaProgress, RunProgress
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.cluster.fleet import Arrival
from torchft_plus.core.launch.cluster.host_watch import HostWatch
from torchft_plus.core.launch.cluster.incarnations import Incarnation, Incarnations
from torchft_plus.core.launch.cluster.reachability import Silence, SilenceLimits, lost_hosts
from torchft_plus.core.launch.policy.interface import HostLost, HostUp
from torchft_plus.pb import host_pb2 as pb


def lost(
    silent: str,
    members: str,
    silence_s: float = 6,
    ending: str = "",
    step: int = 5,
    has_ended: bool = True,
    writes: bool = False,
    other: IncarnationHealth | None = None,
    is_withdrawn: bool = False,
) -> str:
    """Groups a and b run on hosts 1 and 2; host 3 is a spare, and host 4 has never connected."""
    progress = RunProgress({name: ReplicaProgress(name) for name in "ab"})
    progress.members, progress.step = set(members), step
    for replica in progress.replicas.values():
        replica.state, replica.committed = Activity.TRAINING, True
    incarnations = [Incarnation("a", "x", ("1",), ending=ending), Incarnation("b", "y", ("2",))]
    progress.replicas["a"].health = IncarnationHealth(held_step=step)
    progress.replicas["b"].health = other or IncarnationHealth(held_step=step)
    silences = dict.fromkeys(silent, Silence(silence_s, has_ended, is_withdrawn))
    return "".join(
        lost_hosts(
            silences, incarnations, incarnations * writes, "123", progress, SilenceLimits(300, 60, 3_636)
        )
    )


PAUSED = {"silent": "1", "members": "b", "has_ended": False, "silence_s": 150}


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({"silent": "1", "members": "b"}, "1"),
        ({"silent": "1", "members": "ab"}, ""),
        ({"silent": "1", "members": "ab", "silence_s": 1e6}, ""),
        ({"silent": "1", "members": "ab", "ending": "SIGTERM"}, "1"),
        ({"silent": "1", "members": "", "step": 0}, "1"),
        ({"silent": "12", "members": "b"}, ""),
        ({"silent": "12", "members": "ab", "is_withdrawn": True}, "12"),
        (
            {"silent": "12", "members": "ab", "is_withdrawn": True, "has_ended": False},
            "",
        ),  # They may be saving.
        ({"silent": "4", "members": "ab", "is_withdrawn": True, "silence_s": 1e6}, ""),  # It is queued.
        ({"silent": "1", "members": ""}, ""),
        ({"silent": "123", "members": "ab"}, "3"),
        ({"silent": "12", "members": "ab", "silence_s": 4_000}, "12"),
        ({"silent": "4", "members": "ab"}, ""),
        ({"silent": "4", "members": "ab", "silence_s": 301}, "4"),
        (PAUSED, "1"),
        (PAUSED | {"silence_s": 45}, ""),
        (PAUSED | {"writes": True}, ""),
        (PAUSED | {"other": IncarnationHealth(held_step=4)}, ""),
        (PAUSED | {"other": IncarnationHealth(held_step=5, is_unheard=True)}, ""),
        (PAUSED | {"members": "", "step": 0}, ""),
        (PAUSED | {"members": "", "step": 0, "silence_s": 1_801}, "1"),
    ],
)
def test_a_silent_host_is_lost_only_when_the_run_continues_without_it(
    case: dict[str, Any], expected: str
) -> None:
    assert lost(**case) == expected


class Hosts:
    """Records orders without carrying them out."""

    def __init__(self) -> None:
        self.orders: list[tuple[str, str]] = []
        self.reported: list[Process] = []
        self.incarnations = Incarnations(
            ["a"], self, EventLog(None, ""), self.reported.append, lambda *_: (0, False)
        )

    def node_of(self, host: str) -> str:
        return ""

    def address_of(self, host: str) -> str:
        return host

    def silences(self, now_s: float) -> dict[str, float]:
        return {}

    def slot_of(self, host: str) -> int:
        return 0

    def send(self, host: str, order: pb.HostOrder) -> None:
        self.orders.append((host, order.WhichOneof("body")))

    def tell(self, incarnation: Incarnation, hosts: str, **state: Any) -> list[tuple[str, str]]:
        """Returns the orders that follow."""
        self.orders.clear()
        for host in hosts:
            self.incarnations.update(
                host, pb.IncarnationState(incarnation=incarnation.id, master_port=7, **state)
            )
        list(self.incarnations.take_changed())
        return self.orders


def started() -> tuple[Hosts, Incarnation]:
    hosts = Hosts()
    hosts.incarnations.start("a", ("1", "2"))
    incarnation = hosts.incarnations.current["a"]
    assert hosts.orders == [("1", "start")] and hosts.tell(incarnation, "12") == [("2", "start")]
    return hosts, incarnation


def test_an_end_is_reported_only_when_it_is_certain_on_every_host() -> None:
    hosts, incarnation = started()
    hosts.incarnations.lose("2", certain=False)
    hosts.tell(incarnation, "1", over=True, gone=True)
    assert incarnation.is_gone and hosts.reported == []
    hosts.incarnations.arrived("2", {incarnation.id}, certain=True)
    assert hosts.orders == [("2", "discard")]
    hosts.tell(incarnation, "2", over=True)
    assert hosts.reported == [Process("a", incarnation.id)]


@pytest.mark.parametrize("certain", [True, False])
def test_an_agent_on_another_machine_does_not_prove_that_its_predecessors_ranks_are_gone(
    certain: bool,
) -> None:
    hosts, incarnation = started()
    assert hosts.incarnations.arrived("2", set(), certain) == [incarnation]
    hosts.tell(incarnation, "1", over=True, gone=True)
    assert incarnation.is_gone and bool(hosts.reported) == certain


def test_a_reconnected_host_is_sent_the_orders_that_it_missed() -> None:
    hosts, incarnation = started()
    hosts.incarnations.signal(incarnation, "SIGKILL")
    hosts.orders.clear()
    assert hosts.incarnations.arrived("2", {incarnation.id}, True) == [] and hosts.orders == [
        ("2", "begin"),
        ("2", "signal"),
    ]
    assert hosts.tell(Incarnation("a", "unknown", ()), "2") == [("2", "discard")]


def test_an_incarnation_that_ends_before_its_first_host_has_answered_is_not_started_on_the_others() -> None:
    hosts = Hosts()
    hosts.incarnations.start("a", ("1", "2"))
    hosts.incarnations.signal(incarnation := hosts.incarnations.current["a"], "SIGKILL")
    assert (
        hosts.tell(incarnation, "1", over=True, gone=True) == []
        and incarnation.is_gone
        and incarnation.is_over
    )


def test_an_incarnation_whose_ranks_are_taken_over_has_ended_only_when_they_have_unwound() -> None:
    hosts, old = started()
    hosts.incarnations.replace_rank("a", 0)
    hosts.tell(old, "12", over=True, gone=True)
    hosts.tell(new := hosts.incarnations.current["a"], "12")
    hosts.tell(new, "1", ready=True)
    assert hosts.reported == []
    hosts.tell(new, "2", ready=True)
    assert hosts.reported == [Process("a", old.id)]


def test_only_the_host_of_an_unkillable_rank_is_lost_and_only_until_that_has_gone(tmp_path: Path) -> None:
    (hosts, incarnation), told = started(), []
    run = RunFile.from_document(tmp_path, {"launch": {"command": ["true"]}})
    watch = HostWatch(run, hosts, hosts.incarnations, EventLog(None, ""), lambda event, _: told.append(event))
    hosts.tell(incarnation, "1", over=True, gone=True)
    watch.block(incarnation, 30)
    watch.take(Arrival("2", frozenset([incarnation.id])), 40)
    assert told == [HostLost("2")] and incarnation.is_gone and incarnation.is_over
    watch.update("2", pb.IncarnationState(incarnation=incarnation.id, gone=True), 150)
    assert told == [HostLost("2"), HostUp("2")]


@pytest.mark.parametrize("is_same_agent", [True, False])
def test_a_start_that_a_reconnecting_agent_has_missed_is_repeated(
    tmp_path: Path, is_same_agent: bool
) -> None:
    hosts, told = Hosts(), []
    run = RunFile.from_document(tmp_path, {"launch": {"command": ["true"]}})
    watch = HostWatch(run, hosts, hosts.incarnations, EventLog(None, ""), lambda event, _: told.append(event))
    hosts.incarnations.start("a", ("1",))
    watch.take(Arrival("1", is_same_agent=is_same_agent), 0)
    assert hosts.orders.count(("1", "start")) == 1 + is_same_agent
    assert (HostLost("1") in told) != is_same_agent
