"""The console, the summary and the report name the node and the cause."""

from __future__ import annotations

import io
import itertools

import pytest
from made_up import event, history_of, step
from rich.console import Console

from lighthouse.history.event import Event
from lighthouse.history.nodes import host_label
from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.launch.display.start_watch import StartWatch
from torchft_plus.core.launch.display.view import View

PREEMPTED = "job 7 was preempted"
LOST = "b lost its host h1 (n2)"


def word(at_s: float, phase: str, nodes: dict[str, str], reason: str = "") -> Event:
    hosts = list(nodes)
    return event(
        "launcher", at_s, "scheduler", phase=phase, hosts=hosts, nodes=[*nodes.values()], reason=reason
    )


def spawn(at_s: float, group: str, host: str, life: int) -> Event:
    return event("launcher", at_s, "spawn", replica_id=group, incarnation=str(life), hosts=[host], life=life)


def loss(at_s: float) -> Event:
    return event("launcher", at_s, "host", host="h1", state="lost", reason="it is silent", replica_id="b")


def death(at_s: float, **fields: object) -> Event:
    usual = {"replica_id": "b", "rank": 0, "host": "h1", "signal": "SIGKILL", "first": True}
    return event("launcher", at_s, "exit", **usual | fields)


RUN = event("launcher", 0, "run", groups=["a", "b"], hosts=["h0", "h1"], ranks_per_replica=1)
TRAINING = [
    RUN,
    word(0, "running", {"h0": "n1", "h1": "n2"}),
    spawn(1, "a", "h0", 1),
    spawn(1, "b", "h1", 1),
    *(event(name, 2, "start", incarnation="1") for name in "ab"),
    *step(["a", "b"], 1, 3),
]
GONE = word(12, "gone", {"h1": ""}, PREEMPTED)
QUEUED = word(13, "queued", {"h1": ""}, "job 8 waits for resources")
OUT_OF_MEMORY = {"out_of_memory": True, "memory_limit_bytes": 3 << 29, "node": "n2"}


def console_of(events: list[Event], with_status: bool = False) -> list[str]:
    output = io.StringIO()
    with View(Console(file=output, width=200), steps=None) as view:
        for one in events:
            view.show_event(one)
        if with_status:
            view.refresh(history_of(events))
    return [line.partition("  ")[2] for line in output.getvalue().splitlines()]


def summary_of(events: list[Event]) -> str:
    history = history_of(TRAINING, events, step(["a"], 2, 1000))
    return "\n".join(summary_lines(history.summary(End(True, ""))))


@pytest.mark.parametrize(
    ("host", "node", "label"),
    [
        ("h", "n2", "h (n2)"),
        ("n2", "n2", "n2"),
        ("n2", "n2.site", "n2"),
        ("n2", "n20", "n2 (n20)"),
        ("h", "", "h"),
    ],
)
def test_a_node_is_named_only_if_its_name_differs(host: str, node: str, label: str) -> None:
    assert host_label(host, node) == label


def test_the_console_follows_a_host_through_the_scheduler() -> None:
    events = [
        word(0, "released", {"h1": ""}),
        word(0, "running", {"n1": "n1"}),
        word(1, "starting", {"h1": "n2"}),
        word(2, "starting", {"h1": "n2"}, "the image cannot be pulled"),
        word(3, "running", {"h1": "n2"}),
        loss(10),
        GONE,
        QUEUED,
    ]
    assert console_of(events) == [
        "host h1 (n2) is starting: the image cannot be pulled",
        "host h1 (n2) is running",
        "host h1 (n2) is lost (it is silent)",
        f"host h1 (n2) is gone: {PREEMPTED}",
        "host h1 waits in the queue: job 8 waits for resources",
    ]


def test_256_hosts_with_a_job_each_take_a_few_lines() -> None:
    queued = [word(n / 100, "queued", {f"h{n}": ""}, f"job {n} waits") for n in range(256)]
    running = [word(11 + n / 10, "running", {f"h{n}": f"n{n}"}) for n in range(256)]
    lines = console_of([*queued, *running, word(37, "gone", {"h9": ""}, PREEMPTED)])
    assert len(lines) <= 12, lines
    assert (
        "hosts h6, h7, h8, h9 and 246 more wait in the queue: job 6 waits; job 7 waits; and others" in lines
    )
    assert f"host h9 (n9) is gone: {PREEMPTED}" in lines


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_a_failure_gets_the_schedulers_cause_in_any_order(order: tuple[int, ...]) -> None:
    evicted = event("lighthouse", 10, "lost", replica_id="b", incarnation="1", reason="its process ended")
    parts = [[evicted], [loss(11)], [GONE, QUEUED]]
    text = summary_of([one for index in order for one in parts[index]])
    assert f"Failure 1: {LOST}, because {PREEMPTED} after step 1." in text and "Failure 2" not in text
    assert f"it ended without b ({PREEMPTED})" in text
    assert "failure detected  (host h1 (n2))" in text
    assert "host h1 (n2) was lost: it is silent" in text


def test_the_cause_may_come_after_the_group_has_healed_on_a_spare() -> None:
    healing = [spawn(10.5, "b", "spare", 2), *step(["a", "b"], 2, 11), *step(["a", "b"], 3, 11.5)]
    (failure,) = history_of(TRAINING, [loss(10), *healing, GONE]).summary().failures
    assert failure.healed and failure.what == f"{LOST}, because {PREEMPTED}"


@pytest.mark.parametrize("order", [[loss(11), GONE], [GONE, loss(13)], [GONE]])
def test_a_group_that_left_in_good_order_has_not_lost_its_host(order: list[Event]) -> None:
    left = event("b", 10, "end", done=False)
    (failure,) = history_of(TRAINING, [left, *order]).summary().failures
    assert failure.what == f"b was asked to leave its host h1 (n2), because {PREEMPTED}"
    (failure,) = history_of(TRAINING, [left, death(10), *order]).summary().failures
    assert failure.what.endswith(f"{LOST}, because {PREEMPTED}")


def test_a_rank_that_died_first_is_still_named() -> None:
    assert f"b.0 died (SIGKILL), and {LOST}, because {PREEMPTED}" in summary_of([death(10), loss(11), GONE])


@pytest.mark.parametrize(
    "events",
    [
        [death(10), spawn(11, "b", "h1", 2), GONE],
        [death(10), word(900, "gone", {"h1": ""}, PREEMPTED)],
        [death(10), word(12, "gone", {"h0": ""}, PREEMPTED)],
        [loss(10), event("launcher", 11, "host", host="h1", state="up"), GONE],
    ],
)
def test_an_unrelated_word_of_the_scheduler_is_no_cause(events: list[Event]) -> None:
    (failure,) = history_of(TRAINING, events).summary().failures
    assert PREEMPTED not in failure.what
    assert f"as gone: {PREEMPTED}" in summary_of(events)


@pytest.mark.parametrize(
    "events",
    [
        [death(10, **OUT_OF_MEMORY)],
        [death(10, rank=1, signal="", status=1), death(10, first=False, **OUT_OF_MEMORY)],
    ],
)
def test_an_oom_kill_is_named_with_its_node_and_limit(events: list[Event]) -> None:
    cause = "out of memory on n2, limit 1.5 GiB"
    assert f"b.0 died ({cause})" in console_of(events)
    assert f"Failure 1: b.0 died ({cause})" in summary_of(events)
    assert f"it ended without b ({cause})" in summary_of(events)


def test_a_group_waits_for_a_host_until_it_has_one() -> None:
    def state(*events: Event) -> str:
        return report_of(history_of(list(events)), "job")["groups"][1]["state"]

    waiting = [*TRAINING, loss(10), death(10), GONE, QUEUED]
    assert state(*waiting) == state(RUN, QUEUED) == "waiting for a host"
    assert "b: waiting for a host (job 8 waits for resources)" in console_of(waiting, with_status=True)[-1]
    assert state(RUN, QUEUED, word(14, "running", {"h1": "n2"})) == "starting"
    assert state(*waiting, event("launcher", 14, "host", host="h1", state="up")) == "restarting"
    assert (
        state(*waiting, event("launcher", 14, "moved", replica_id="b", left="h1", host="h2")) == "restarting"
    )


def test_a_suspect_and_the_report_name_the_node_that_an_agent_gave() -> None:
    up = event("launcher", 4, "host", host="h1", state="up", node="gpu7")
    suspect = event("lighthouse", 5, "suspect", replica_id="b", incarnation="1", ranks=[0], proven=True)
    report = report_of(history_of(TRAINING, [up, suspect]), "job")
    assert report["nodes"] == {"h0": "n1", "h1": "gpu7"}
    assert "a network fault at rank 0 on h1 (gpu7)" in report["suspects"][0]["text"]


def test_the_reminder_gives_the_schedulers_reason() -> None:
    watch = StartWatch()
    for one in (*TRAINING, GONE, QUEUED):
        watch.feed(one, 0.0)
    assert not watch.waiting(["h1"], 0.0)
    assert watch.waiting(["h1"], 1e4) == "Still waiting for h1 to be ready: job 8 waits for resources."
