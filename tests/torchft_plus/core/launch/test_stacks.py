"""Which stack explains a hang, how it is described, and when stacks are collected."""

from __future__ import annotations

import json
from typing import Any

import pytest

from lighthouse.common import wire
from lighthouse.history.event import Event
from lighthouse.history.stack_text import describe, event_fields, finding_of, stack_lines
from lighthouse.history.stacks import HOLDS_GIL, RUNNING, Frame, RankName, Stack, by_suspicion, stacks_in
from torchft_plus.core.launch.watch.stack_triggers import StackTriggers
from torchft_plus.core.process.own_stacks import stack_from

SITE = "/env/lib/python3.11/site-packages"
HOMES = {"torchft_plus": "/src/torchft_plus/torchft_plus", "python": "/env/lib/python3.11"}
MAIN = ("/src/torchft_plus/train.py", 50, "main")
LOAD = ("/src/torchft_plus/train.py", 12, "load")
SLEEP = ("/env/lib/python3.11/threading.py", 331, "wait")
WAITS = [MAIN, (f"{HOMES['torchft_plus']}/core/manager/agent/mailbox.py", 93, "wait"), SLEEP]
GATHERS = [
    MAIN,
    (f"{SITE}/torch/distributed/_functional_collectives.py", 9, "wait"),
    (f"{SITE}/torch/_ops.py", 1, "f"),
]
SAVES = [MAIN, (f"{SITE}/torch/distributed/checkpoint/filesystem.py", 7, "write"), SLEEP]
BACKWARD = [MAIN, (f"{SITE}/torch/autograd/graph.py", 8, "_engine_run_backward")]
Calls = list[tuple[str, int, str]]


def stack(name: str, calls: Calls, state: str = RUNNING) -> Stack:
    group, _, rank = name.partition(".")
    return stack_from(RankName(group, int(rank), f"host_{group}"), {1: calls}, 1, HOMES, state)


def order(stacks: dict[str, Calls], *suspects: str) -> list[list[str]]:
    found = by_suspicion([stack(*one) for one in stacks.items()], suspects)
    return [[str(rank) for rank in one.ranks] for one in found]


@pytest.mark.parametrize("culprit", [[MAIN, LOAD], SAVES])
@pytest.mark.parametrize("victim", [WAITS, GATHERS, BACKWARD])
def test_a_rank_that_works_comes_before_one_that_waits(culprit: Calls, victim: Calls) -> None:
    assert order({"a.0": victim, "a.1": culprit}) == [["a.1"], ["a.0"]]
    assert order({"a.0": victim, "a.1": culprit, "b.0": culprit}) == [["a.1", "b.0"], ["a.0"]]


def test_a_collective_that_one_rank_enters_alone_is_the_cause() -> None:
    assert order({"a.0": WAITS, "a.1": GATHERS, "b.0": WAITS})[0] == ["a.1"]


def test_a_collective_of_the_script_comes_before_one_of_a_library() -> None:
    direct = [MAIN, (f"{SITE}/torch/distributed/distributed_c10d.py", 9, "all_reduce")]
    assert order({"a.0": [MAIN, LOAD, *GATHERS[1:]], "a.1": direct}, "a.0", "a.1")[0] == ["a.1"]


def test_a_forked_rank_equals_one_that_started_cold() -> None:
    forked = [
        ("<frozen runpy>", 1, "run"),
        (f"{HOMES['torchft_plus']}/core/launch/host/zygote.py", 9, "run"),
        MAIN,
    ]
    assert order({"a.0": forked, "b.0": [MAIN]}) == [["a.0", "b.0"]]


def test_the_minority_comes_first_among_ranks_that_work() -> None:
    assert order({"a.0": [MAIN], "a.1": [MAIN], "b.0": [MAIN, LOAD]}) == [["b.0"], ["a.0", "a.1"]]


def test_a_suspect_comes_before_groups_that_train_again() -> None:
    stacks = {"a.0": [MAIN, LOAD], "a.1": [MAIN], "b.0": GATHERS, "b.1": [MAIN, LOAD]}
    assert order(stacks, "b")[:2] == [["b.1"], ["b.0"]]
    assert order({"b.0": [MAIN], "b.1": [MAIN, LOAD]}, "b.1")[0] == ["b.1"]


def test_a_rank_that_holds_the_gil_comes_first() -> None:
    first = by_suspicion([stack("a.0", [MAIN, LOAD]), stack("b.0", WAITS, HOLDS_GIL)])[0]
    assert describe(first).startswith(
        "b.0 on host_b is holding the GIL at /src/torchft_plus/train.py:50 in main"
    )


def test_lines_within_a_library_do_not_separate_ranks() -> None:
    polls = [*WAITS[:1], (WAITS[1][0], 60, "take")]
    assert order({"a.10": polls, "a.2": WAITS}) == [["a.2", "a.10"]]


def test_the_users_frame_is_named_before_the_librarys() -> None:
    assert describe(stack("a.0", SAVES)) == (
        "a.0 on host_a is at /src/torchft_plus/train.py:50 in main"
        " (inside torch/distributed/checkpoint/filesystem.py:7 in write)"
    )


def test_without_users_code_the_frameworks_frame_is_named() -> None:
    calls = [("<frozen runpy>", 1, "run"), (f"{SITE}/torchtitan/trainer.py", 3, "train_step"), *GATHERS[1:]]
    assert stack("a.0", calls).place == Frame("torchtitan/trainer.py", 3, "train_step", "torchtitan")


def test_a_deep_stack_keeps_the_users_frame() -> None:
    deep = stack("a.0", [MAIN, LOAD, *[(f"{SITE}/torch/nn/module.py", 1, "call")] * 500])
    assert deep.place == Frame(*LOAD) and len(deep.frames) < 100


@pytest.mark.parametrize(("parent", "suffix"), [("/run", ""), ("/run/hosts/host-1-0", " on host-1-0")])
def test_a_dump_in_a_hosts_own_folder_is_named_with_its_host(parent: str, suffix: str) -> None:
    folder = f"{parent}/events/flight_recorder"
    event = Event("launcher", 0, 0.0, "stacks", fields={"flight_recorder": folder})
    assert stack_lines(event, in_full=False) == [f"torch's flight recorder was dumped into {folder}{suffix}"]


def test_the_event_of_a_large_run_fits_into_a_message() -> None:
    stacks = [stack(f"g{n}.0", [(f"/{'x' * 200}.py", n, "f")] * 60) for n in range(500)]
    fields = event_fields(by_suspicion(stacks, ["g499"]), "overdue", 3, "late")
    assert len(json.dumps(fields)) < wire.MAX_EVENT_BYTES and fields["replica_id"] == "g499"
    lines = stack_lines(Event("launcher", 0, 0.0, "stacks", fields=fields), in_full=False)
    assert lines[-1] == "496 more ranks are at other places"


def test_control_characters_are_not_printed() -> None:
    fields = event_fields([stack("a.0", [("/x\n\x1b[2J.py", 1, "f\r")])], "overdue", 3, "late")
    finding = finding_of(Event("launcher", 0, 0.0, "stacks", fields=fields))
    assert finding.text == "a.0 on host_a is at /x??[2J.py:1 in f?"


@pytest.mark.parametrize(
    "value", [None, "x", [1], [{}], [{"ranks": [["a"]]}], [{"ranks": [["a", None, "h"]]}]]
)
def test_malformed_stacks_are_ignored(value: object) -> None:
    assert stacks_in(value) == []


def event(writer: str, kind: str, **fields: Any) -> Event:
    return Event(writer, 0, 0.0, kind, fields=fields)


def test_one_hang_is_explained_once_and_the_next_again() -> None:
    triggers = StackTriggers(lambda *_: True, 100.0)
    overdue = event("a", "overdue", step=4, ranks=[1])
    assert triggers.feed(event("b", "overdue", step=4, ranks=[]), 4, 0.0) is None
    assert (first := triggers.feed(overdue, 4, 0.0)) and first.reason == "step 5 is overdue"
    assert triggers.feed(event("lighthouse", "lost", replica_id="a", stalled=True), 4, 1.0) is None
    assert (triggers.tick(4, 9.0), triggers.before_kill(["a"], "", 4), triggers.suspects) == ([], [], ["a.1"])
    triggers.feed(event("a", "resumed"), 4, 9.0)
    assert triggers.suspects == [] and triggers.feed(overdue, 4, 9.0) == first


def test_groups_that_only_wait_are_explained_once_if_none_is_stuck() -> None:
    triggers = StackTriggers(lambda *_: True, 100.0)
    for group in "ab":
        triggers.feed(event(group, "overdue", step=4, ranks=[]), 4, 0.0)
    assert [len(triggers.tick(4, now_s)) for now_s in (0.1, 9.0, 10.0)] == [0, 1, 0]


@pytest.mark.parametrize(("alive", "left", "count"), [(True, False, 1), (False, False, 0), (True, True, 0)])
def test_only_the_eviction_of_a_live_process_is_explained(alive: bool, left: bool, count: int) -> None:
    triggers = StackTriggers(lambda *_: alive, 100.0)
    assert (
        triggers.feed(event("lighthouse", "lost", replica_id="a", incarnation="1", left=left), 4, 0.0) is None
    )
    assert len(triggers.tick(4, 1.0)) == count


@pytest.mark.parametrize("ends", [True, False])
def test_a_busy_group_is_read_shortly_before_it_would_end_itself(ends: bool) -> None:
    triggers = StackTriggers(lambda *_: True, 100.0)
    triggers.feed(event("a", "busy", activity="saving"), 4, 0.0)
    assert triggers.tick(4, 80.0) == []
    if ends:
        triggers.feed(event("a", "busy", activity=""), 4, 80.0)
    assert [one.reason for one in triggers.tick(4, 99.0)] == ["a has been busy for 90 s (saving)"] * (
        not ends
    )
