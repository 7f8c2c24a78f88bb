"""The quorum core, driven directly: groups that keep breaking quorums (rule L19)."""

from __future__ import annotations

from collections.abc import Callable, Collection
from itertools import pairwise

import pytest
from core_driver import Driver, name_of

from lighthouse.common.messages import INJECTED_FAILURE, Fault, Head, LinkTestInfo, Position, QuorumRequest

MINUTE_MS = 60_000
STEP_MS = 7_000
PROBATION_MS = 10 * MINUTE_MS
Cuts = Callable[[Collection[str]], bool]


def nic(*culprits: str) -> Cuts:
    return lambda names: len(names) > 1 and any(name[0] in culprits for name in names)


def link(one: str, other: str) -> Cuts:
    return lambda names: one in names and other in names


class Flaps:
    """Groups that take steps. A step that meets the fault fails after 30 s, and a test at once."""

    def __init__(self, names: str, cuts: Cuts, down_s: int = 10, up_s: int = 10, least: int = 1) -> None:
        self.names = names.split()
        self.cuts = cuts
        self.down_ms = 1000 * down_s
        self.period_ms = 1000 * (down_s + up_s)
        self.reporter: Callable[[list[str]], str] = lambda members: members[
            len(self.breaks_ms) % len(members)
        ]
        self.spares_tests = False
        self.least = least
        self.breaks_ms: list[int] = []
        self.driver = self._new_driver(Driver(expected_replicas=len(self.names)))
        self.head = self.driver.form(names).base

    def _new_driver(self, driver: Driver) -> Driver:
        for name in self.names:
            driver.hellos[name] = {
                "link_tests": LinkTestInfo(self.least, 30 * MINUTE_MS, (f"node-{name}",) * 2)
            }
        driver.link_test = lambda _, names: "down" if self.is_down(names) and not self.spares_tests else ""
        return driver

    @property
    def members(self) -> list[str]:
        return [name_of(member.process) for member in self.driver.quorum.members]

    @property
    def out(self) -> list[str]:
        return sorted(set(self.names) - set(self.members))

    def is_down(self, names: Collection[str]) -> bool:
        return self.driver.now_ms % self.period_ms < self.down_ms and self.cuts(names)

    def events(self, kind: str, **fields: object) -> list[dict]:
        return [
            one.fields for one in self.driver.log if one.kind == kind and fields.items() <= one.fields.items()
        ]

    def suspects(self, **fields: object) -> set[str]:
        return {event["replica_id"] for event in self.events("suspect", **fields)}

    def wait(self, ms: int) -> None:
        """Let time pass, until the Lighthouse ends the quorum."""
        for _ in range(ms // 3_500):
            if not self.driver.round:
                for name in self.names:
                    self.driver.heartbeat(name, counter=7)
                self.driver.wait(3_500)

    def play(self, ms: int, done: Callable[[], object] = lambda: False) -> None:
        driver = self.driver
        end_ms = driver.now_ms + ms
        while driver.now_ms < end_ms and not done():
            self.wait(STEP_MS)
            if self.is_down(self.members) and not driver.round:
                self.wait(30_000)
                if not driver.round:
                    fault = Fault(driver.quorum.id, None, "network error", in_communicator=True)
                    driver.up(self.reporter(self.members), fault)
                self.breaks_ms.append(driver.now_ms)
            elif not driver.round:
                self.head = Head(self.head.step + 1, driver.quorum.id)
            self.ask()

    def ask(self) -> None:
        position = Position(self.driver.quorum.id, self.head, in_sync=True)
        for name in [*self.out, *(self.members if self.driver.round else ())]:
            self.driver.ask(name, position)
        if self.driver.round:
            self.driver.wait(1_000, " ".join(self.names))

    def restart(self, old: str, new: str, node: str) -> None:
        self.driver.exit_seen(old)
        self.names[self.names.index(old)] = new
        self.driver.hellos[new] = {"link_tests": LinkTestInfo(self.least, 30 * MINUTE_MS, (node,) * 2)}
        self.driver.connect(new)

    def restart_lighthouse(self) -> None:
        quorum = self.driver.quorum
        self.driver = self._new_driver(Driver(self.driver.record, clock_seconds=2_000))
        for name in self.names:
            adopted = quorum if name in self.members else None
            self.driver.connect(name, adopted, Position(0, self.head, in_sync=True))


def on_probation() -> Flaps:
    run = Flaps("a b c d", nic("c"))
    run.play(
        10 * MINUTE_MS, lambda: run.driver.record.offenders and run.driver.record.offenders[0].is_on_probation
    )
    assert run.out == ["c"]
    return run


@pytest.mark.variants(ci=3)
@pytest.mark.parametrize("names", ["a b c", "a b c d e f"])
@pytest.mark.parametrize(("down_s", "up_s"), [(2, 3), (10, 10), (5, 55), (35, 25), (100, 20)])
def test_a_flapping_nic_is_named_and_stays_out(names, down_s, up_s):
    run = Flaps(names, nic("c"), down_s, up_s)
    run.play(30 * MINUTE_MS)
    assert run.out == ["c"]
    assert run.suspects() == run.suspects(proven=True, hosts=["node-c"]) == {"c"}
    assert run.head.step * STEP_MS >= 0.9 * 30 * MINUTE_MS


def test_two_flapping_nics_are_both_found():
    run = Flaps("a b c d e f", nic("b", "e"))
    run.play(15 * MINUTE_MS)
    assert run.out == ["b", "e"]
    assert run.suspects() == {"b", "e"}


@pytest.mark.parametrize("names", ["b e", "a b c d e f"])
def test_a_flapping_link_costs_one_of_its_ends_and_proves_nothing(names):
    run = Flaps(names, link("b", "e"))
    run.play(20 * MINUTE_MS)
    assert run.out in (["b"], ["e"])
    assert not run.suspects(proven=True)
    assert run.breaks_ms[-1] < 5 * MINUTE_MS


@pytest.mark.parametrize("names", ["a b c", "a b c d e f"])
def test_outages_of_the_whole_network_are_nobodys_fault(names):
    run = Flaps(names, nic(*"abcdef"), down_s=20, up_s=100)
    run.play(20 * MINUTE_MS)
    assert len(run.breaks_ms) >= 5
    assert not run.driver.record.offenders and not run.suspects(proven=True)


def test_a_group_that_the_run_needs_is_named_but_not_left_out():
    run = Flaps("a b c d", nic("c"), least=4)
    run.play(10 * MINUTE_MS)
    assert all(len(quorum.members) == 4 for quorum in run.driver.quorums)
    assert run.suspects() == run.suspects(proven=True, others_hold_state=True) == {"c"}
    assert max(event["broken_quorums"] for event in run.events("suspect")) > 1


def test_a_probation_ends_when_a_loop_turns_out_to_need_every_group():
    run = on_probation()
    run.cuts = nic()
    position = Position(run.driver.quorum.id, run.head, in_sync=True)
    for name in "cabd":
        run.driver.up(name, QuorumRequest(position, least_groups=4))
    assert not run.out


def test_the_last_holder_of_the_state_is_not_left_out():
    run = on_probation()
    run.cuts = nic()
    run.play(2 * PROBATION_MS, lambda: not run.out)
    driver = run.driver
    driver.up("c", Fault(driver.quorum.id, None, "network error", in_communicator=True))
    fenced = driver.quorum.id
    for name in "abcd":
        driver.ask(name, Position(fenced, driver.quorum.base, in_sync=name == "c"))
    assert driver.quorum.id > fenced and driver.members == "c (a) (b) (d)"


def test_a_fault_that_no_test_shows_is_found_by_leaving_its_reporter_out_and_returns_ever_less_often():
    run = Flaps("a b c d", nic("c"))
    run.spares_tests = True
    run.reporter = lambda members: "c"
    run.play(80 * MINUTE_MS)
    gaps_ms = [later - earlier for earlier, later in pairwise(run.breaks_ms)]
    assert [gap_ms // PROBATION_MS for gap_ms in gaps_ms if gap_ms > PROBATION_MS] == [1, 2, 4]
    assert [event["proven"] for event in run.events("suspect")] == [False, True, True, True]


def test_a_reporter_returns_as_soon_as_a_quorum_breaks_without_it():
    run = Flaps("a b c d", nic("c"))
    run.spares_tests = True
    run.reporter = lambda members: "b" if "b" in members else "a"
    run.play(15 * MINUTE_MS)
    assert [event["replica_id"] for event in run.events("suspect", proven=False)] == ["b"]
    assert not run.out and not run.driver.record.offenders


def test_a_repaired_host_returns_after_its_probation_and_is_forgiven_later():
    run = on_probation()
    run.cuts = nic()
    began_ms = run.driver.now_ms
    run.play(2 * PROBATION_MS, lambda: not run.out)
    assert 1 <= (run.driver.now_ms - began_ms) / PROBATION_MS < 1.1
    assert run.driver.record.offenders
    run.play(61 * MINUTE_MS)
    run.driver.ask_fenced("a b c d", run.head)
    assert not run.driver.record.offenders


@pytest.mark.parametrize(("node", "out"), [("node-c", ["c2"]), ("spare", [])])
def test_the_evidence_outlives_a_restart_of_the_group_but_not_a_move(node, out):
    run = on_probation()
    run.cuts = nic()
    run.restart("c", "c2", node)
    run.play(MINUTE_MS)
    assert run.out == out
    assert bool(run.events("suspect", incarnation="2")) == bool(out)


def test_the_evidence_outlives_a_restart_of_the_lighthouse():
    run = on_probation()
    breaks = len(run.breaks_ms)
    run.restart_lighthouse()
    run.play(15 * MINUTE_MS)
    assert run.out == ["c"] and len(run.breaks_ms) == breaks
    assert run.suspects(proven=True) == {"c"}


def test_a_group_that_keeps_losing_the_lighthouse_stays_out_after_the_fourth_time():
    run = Flaps("a b c d", nic())
    driver = run.driver
    out = []
    for _ in range(4):
        run.play(STEP_MS)
        driver.wait(500, "a b c d")
        driver.disconnect("c")
        driver.wait(1_000, "a b d")
        driver.ask_fenced("a b d", run.head)
        driver.connect("c", position=Position(driver.quorum.id, run.head, in_sync=True))
        run.play(2 * STEP_MS)
        out.append(run.out)
    assert out == [[], [], [], ["c"]]
    assert "keeps losing its connection" in run.events("suspect")[0]["reason"]


def test_injected_failures_of_a_communicator_are_held_against_nobody():
    run = Flaps("a b c d", nic())
    for _ in range(6):
        run.play(STEP_MS)
        run.driver.up("c", Fault(run.driver.quorum.id, None, INJECTED_FAILURE, in_communicator=True))
        run.ask()
    tests = len(run.driver.link_tests)
    run.play(MINUTE_MS)
    assert not run.suspects() and len(run.driver.link_tests) == tests


def test_one_broken_quorum_starts_no_tests_beside_the_next():
    run = Flaps("a b c d", nic("c"), down_s=10, up_s=10_000)
    run.play(MINUTE_MS)
    tests = len(run.driver.link_tests)
    run.play(5 * MINUTE_MS)
    assert len(run.breaks_ms) == 1 and len(run.driver.link_tests) == tests
