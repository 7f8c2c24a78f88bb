"""The verdict, on event lists written out in the tests."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from lighthouse.history.event import Event
from lighthouse.history.record import RunRecord
from lighthouse.history.summary import Summary, summarise
from lighthouse.history.summary_text import summary_lines
from lighthouse.history.units import time_of_day
from torchft_plus.core.launch.policy.interface import End


def event(source: str, time: float, kind: str, **fields: Any) -> Event:
    replica_id, _, rank = source.partition(".")
    return Event(replica_id, int(rank or 0), time, kind, fields=fields)


def commit(source: str, time: float, step: int, quorum_id: int = 1, **fields: Any) -> Event:
    values = {"contributors": 2, "contributed": True, "loss": 3.0, **fields}
    return event(source, time, "commit", step=step, quorum_id=quorum_id, **values)


def digest(source: str, step: int, value: str, quorum_id: int = 1) -> Event:
    return event(source, float(step), "digest", step=step, quorum_id=quorum_id, digest=value)


def summary_of(events: list[Event], end: End, steps_per_commit: int = 1, **named: Any) -> Summary:
    record = RunRecord(steps_per_commit)
    for one in sorted(events, key=lambda one: one.time):
        record.add(one)
    return summarise(record, end, **named)


def judge(events: list[Event], *, finished: bool = True, expected: bool = False, signal: int = 0) -> Summary:
    end = End(finished, "all groups have ended")
    return summary_of(events, end, steps_wanted=10, digests_expected=expected, signal=signal)


KILLED = [
    event("launcher", 0.0, "spawn", replica_id="replica_0"),
    event("launcher", 0.0, "spawn", replica_id="replica_1"),
    event("replica_0.0", 0.5, "start", incarnation="a"),
    event("replica_1.0", 0.5, "start", incarnation="b"),
    *(commit(f"replica_{r}.0", float(step), step) for step in (1, 2, 3) for r in (0, 1)),
    event("launcher", 3.2, "chaos", action="kill", target="replica_1", step=3),
    event("launcher", 3.21, "exit", replica_id="replica_1", rank=0, status=0, signal="SIGKILL", first=True),
    event("lighthouse", 3.22, "revoke", quorum_id=1, now=True),
    event("replica_0.0", 3.23, "quorum", quorum_id=2, members=["replica_0"]),
    commit("replica_0.0", 4.4, 4, 2, retries=1, contributors=1, loss=2.5),
    event("launcher", 3.5, "spawn", replica_id="replica_1", life=2),
    event("replica_1.0", 7.0, "start", incarnation="c"),
    commit("replica_0.0", 5.4, 5, 2),
    event("replica_1.0", 7.1, "quorum", quorum_id=3, members=["replica_0", "replica_1"]),
    commit("replica_0.0", 6.4, 6, 2),
    commit("replica_1.0", 7.2, 7, 3, contributed=False),
    commit("replica_0.0", 7.2, 7, 3),
    event("replica_1.0", 7.5, "fetched", step=6, size_bytes=80_000_000, seconds=0.2),
    event("replica_1.1", 7.6, "fetched", step=6, size_bytes=20_000_000, seconds=0.1),
    event("replica_1.0", 7.7, "in_sync", step=7),
    commit("replica_1.0", 8.3, 8, 3, loss=1.5),
    commit("replica_0.0", 8.3, 8, 3, loss=1.5),
]


def test_the_timeline_does_not_call_a_transfer_over_the_communicator_a_download() -> None:
    events = [replace(one, fields=one.fields | {"way": "communicator"}) for one in KILLED]
    text = "\n".join(summary_lines(judge(events)))
    assert "state received from peers  (step 6, 100.0 MB, 500 MB/s, over the communicator)" in text
    assert "download" not in text


def test_the_summary_has_the_timeline_of_a_kill() -> None:
    summary = judge(KILLED)
    assert (summary.exit_code, summary.steps, summary.loss) == (0, 8, 1.5)
    (failure,) = summary.failures
    assert (failure.what, failure.step, failure.injected, failure.healed) == (
        "replica_1 killed",
        3,
        True,
        True,
    )
    after = {m.name: round(m.after_s, 3) for m in failure.moments}
    assert after == {
        "detected": 0.01,
        "revoked": 0.02,
        "new quorum": 0.03,
        "survivors' first commit": 1.2,
        "restarted": 0.3,
        "program up": 3.8,
        "in a quorum": 3.9,
        "state fetched": 4.4,
        "in sync": 4.5,
        "joiner's first commit": 5.1,
    }
    notes = {m.name: m.note for m in failure.moments}
    assert notes["survivors' first commit"] == "step 4, all-reduce retried"
    assert notes["state fetched"] == "step 6, 100.0 MB, 500 MB/s"  # both ranks
    assert failure.gap_s == pytest.approx(1.4) and failure.normal_step_s == 1.0
    text = "\n".join(summary_lines(summary))
    assert "Failure 1: replica_1 killed after step 3, injected." in text
    assert "longest gap between commits: 1.400 s; a normal step takes 1.000 s" in text
    json.dumps(summary.as_json())
    assert summary.as_json()["failures"][0]["healed"] is True


def test_a_run_with_windows_is_summarized_in_training_steps() -> None:
    end = End(True, "all groups have ended")
    events = [*KILLED, commit("replica_0.0", 9.0, 9, 3, contributed=False, contributors=1)]
    summary = summary_of(events, end, steps_wanted=9, digests_expected=False, steps_per_commit=20)
    assert summary.lost_steps == [("replica_0", 9, "its window did not count")]
    assert summary.exit_code == 4
    text = "\n".join(summary_lines(summary))
    assert "180 of 180 steps committed in 9 syncs" in text
    assert "replica_1 killed after step 60 (sync 3)" in text and "step 80, all-reduce retried" in text
    assert "longest gap between syncs: 1.400 s; a normal window takes 1.000 s" in text
    assert "Inner steps lost by survivors: 20." in text
    assert "step 4" not in text
    without = summary_of(KILLED, end, steps_wanted=8, digests_expected=False, steps_per_commit=20)
    assert (without.lost_steps, without.exit_code) == ([], 0), "a joiner's first window is not lost"


def test_an_uninjected_death_without_a_recovery_is_reported() -> None:
    events = [
        event("launcher", 0.0, "spawn", replica_id="replica_1"),
        commit("replica_0.0", 1.0, 1),
        event("launcher", 2.0, "exit", replica_id="replica_1", rank=1, status=7, signal="", first=True),
        event(
            "launcher", 2.0, "exit", replica_id="replica_1", rank=0, status=0, signal="SIGKILL", first=False
        ),
    ]
    (failure,) = judge(events).failures
    assert failure.what == "replica_1.1 died (exit status 7)"
    assert not failure.injected and not failure.healed
    assert " had not contributed again when the run ended" in "\n".join(summary_lines(judge(events)))


def test_an_exit_in_the_incarnation_hit_by_a_fault_is_attributed_to_that_fault() -> None:
    events = [
        event("launcher", 0.0, "spawn", replica_id="replica_1"),
        event("launcher", 1.0, "chaos", action="stop", target="replica_1.0"),
        event("launcher", 2.0, "chaos", action="resume", target="replica_1.0"),
        event("launcher", 2.5, "exit", replica_id="replica_1", rank=0, status=1, signal="", first=True),
        event("launcher", 2.6, "spawn", replica_id="replica_1", life=2),
        event("launcher", 3.0, "exit", replica_id="replica_1", rank=0, status=1, signal="", first=True),
        event("launcher", 4.0, "chaos", action="kill", target="lighthouse"),
    ]
    first, second = judge(events).failures
    assert (first.what, first.failed_again) == ("replica_1.0 frozen", True)
    assert (first.after("woken"), first.after("detected")) == (1.0, 1.5)
    assert (second.what, second.failed_again) == ("replica_1.0 died (exit status 1)", False)
    assert "when it failed again" in "\n".join(summary_lines(judge(events)))


def test_simultaneous_failures_do_not_inflate_each_others_gap() -> None:
    events = [
        *(commit(f"replica_{r}.0", float(step), step) for step in range(1, 5) for r in range(3)),
        *(event("launcher", 4.5, "chaos", action="kill", target=f"replica_{r}") for r in (1, 2)),
        event("replica_0.0", 4.6, "quorum", quorum_id=2),
        commit("replica_0.0", 5.5, 5, 2),
        *(event(f"replica_{r}.0", 20.0, "start", incarnation="x") for r in (1, 2)),
        *(commit(f"replica_{r}.0", 21.0, 20, 3) for r in (1, 2)),
    ]
    assert [f.gap_s for f in judge(events).failures] == [1.5, 1.5]


@pytest.mark.parametrize(
    ("events", "expected", "code", "words"),
    [
        ([], False, 0, "no comparison was logged"),
        ([], True, 3, "NO DIGESTS COMPARED"),
        ([digest("replica_0.0", 1, "a")], True, 3, "NO DIGESTS COMPARED"),
        ([digest("replica_0.0", 1, "a"), digest("replica_1.0", 1, "a")], True, 0, "1 compared, all equal"),
        (
            [digest("replica_0.0", 1, "a"), digest("replica_1.1", 1, "b")],
            True,
            3,
            "NO DIGESTS",
        ),  # other shard
        (
            [digest("replica_0.0", 1, "a"), digest("replica_1.0", 1, "b", 2)],
            True,
            3,
            "NO DIGESTS",
        ),  # other head
        ([digest("replica_0.0", 4, "a"), digest("replica_1.0", 4, "b")], False, 3, "first at step 4"),
        (
            [digest("replica_0.0", 4, "a"), digest("replica_0.0", 4, "b")],
            False,
            0,
            "no comparison was logged",
        ),
    ],
)
def test_the_digest_comparison_decides_the_exit_status(
    events: list[Event], expected: bool, code: int, words: str
) -> None:
    summary = judge(events, expected=expected)
    assert summary.exit_code == code
    assert words in "\n".join(summary_lines(summary))


def test_the_first_unequal_step_is_the_smallest() -> None:
    values = [(3, "a", "a"), (9, "x", "y"), (6, "x", "y"), (7, "z", "z")]
    events = [digest(f"replica_{r}.0", v[0], v[1 + r]) for v in values for r in (0, 1)]
    verdict = judge(events, expected=True).digests
    assert (verdict.compared, verdict.unequal, verdict.first_unequal_step) == (4, 2, 6)


def test_only_survivors_lose_steps() -> None:
    refused = event("replica_0.0", 9.0, "refused", step=5, reason="no quorum")
    survivor = [commit("replica_0.0", 8.0, 4), refused]
    assert judge(survivor).exit_code == 4
    stopped = event("launcher", 8.5, "chaos", action="stop", target="replica_0.0")
    assert judge([survivor[0], stopped, refused]).exit_code == 0
    catching_up = event("replica_0.0", 8.5, "catching_up", base_step=9)
    assert judge([survivor[0], catching_up, refused]).exit_code == 0
    assert judge([refused]).exit_code == 0  # never contributed


def test_two_lineages_are_found_unless_a_loss_was_announced() -> None:
    events = [commit("replica_0.0", 1.0, 1, 1), commit("replica_1.0", 1.0, 1, 2)]
    summary = judge(events)
    assert summary.exit_code == 3 and summary.forked_steps == [1]
    assert "TRAINING FORKED" in "\n".join(summary_lines(summary))
    announced = event(
        "lighthouse", 0.9, "announce", cause="total_loss", text="total loss: 4 steps are done again"
    )
    lost = judge([*events, announced])
    assert lost.exit_code == 4 and not lost.forked_steps
    assert "TOTAL LOSS: 4 steps are done again." in summary_lines(lost)
    waiting = event("lighthouse", 0.9, "announce", text="no new quorum yet: waiting for replica_0")
    assert judge([*events, waiting]).exit_code == 3


def test_many_failures_are_shown_as_a_table() -> None:
    events = list(KILLED)
    for turn in range(10):
        later = [replace(e, time=e.time + 10.0 * turn) for e in KILLED]
        events += later if turn else []
    lines = summary_lines(judge(events))
    assert "10 failures (seconds):" in lines
    assert sum("replica_1 killed after step" in line for line in lines) == 10
    assert "  0.010     1.400  5.100   replica_1 killed after step 3" in lines
    assert any("median 1.4" in line for line in lines)


@pytest.mark.parametrize("count", [9, 301])
def test_many_failures_keep_their_messages_hosts_and_times(count: int) -> None:
    events = []
    for n in range(count):
        message = f"OSError: pid {n} cannot reach 10.0.{n}.1:80 at 0x{n:x}" if n else "KeyError: 'text'"
        fields = {"replica_id": "replica_1", "status": 1, "first": True, "last_line": message}
        events += [
            event("launcher", 10.0 * n, "spawn", replica_id="replica_1", life=n + 1),
            event("launcher", 10.0 * n + 5, "exit", host=f"n{n % 2}", **fields),
        ]
    lines = summary_lines(judge(events))
    first = lines.index("Causes of the failures:")
    hosts = f"n1 x {count // 2}, n0 x {count // 2}"
    assert lines[first + 1 : first + 5] == [
        f"  1 x died (exit status 1), last at {time_of_day(5)}; hosts: n0 x 1",
        "    last message: KeyError: 'text'",
        f"  {count - 1} x died (exit status 1), last at {time_of_day(10 * count - 5)}; hosts: {hosts}",
        f"    last message: {message}",
    ]
    assert len(lines) < 40


@pytest.mark.parametrize(
    ("end", "signal", "code"),
    [
        (End(True, ""), 0, 0),
        (End(False, "given up: replica_1"), 0, 1),
        (End(False, "", status=2), 0, 2),
        (End(False, "SIGINT"), 2, 130),
        (End(False, "SIGTERM"), 15, 143),
    ],
)
def test_the_way_the_run_ended_decides_the_exit_status(end: End, signal: int, code: int) -> None:
    summary = summary_of([], end, steps_wanted=None, digests_expected=False, signal=signal)
    assert summary.exit_code == code


def divergence(source: str, time: float, step: int, outcome: str, **fields: Any) -> Event:
    reason = f"at step {step} replica_1 differs"
    values = {"condemned": ["replica_1"], "items": ["model/x"], "equal_until": step - 2, "reason": reason}
    return event(source, time, "divergence", step=step, outcome=outcome, **{**values, **fields})


def test_a_healed_divergence_is_reported_and_explains_its_digests() -> None:
    events = [
        *(digest(f"replica_{r}.0", step, "a") for step in (1, 2, 6) for r in (0, 1, 2)),
        *(digest("replica_0.0", step, "a") for step in (3, 4)),
        *(digest("replica_1.0", step, "b") for step in (3, 4)),
        *(divergence(f"replica_{r}.0", 4.5, 4, "heal") for r in (0, 2)),
        commit("replica_1.0", 4.0, 4),
        event("replica_1.0", 4.6, "refused", step=5, reason="left behind"),
        event("replica_1.0", 5.5, "in_sync", step=6),
    ]
    summary = judge(events, expected=True)
    assert (summary.exit_code, summary.lost_steps, summary.digests.unequal) == (0, [], 0)
    text = "\n".join(summary_lines(summary))
    assert text.count("REPLICAS DIFFERED: at step 4 replica_1 differs.") == 1
    assert "replica_1: healed, in sync again at step 6" in text
    json.dumps(summary.as_json())
    after = [*events, digest("replica_0.0", 7, "a"), digest("replica_1.0", 7, "b")]
    assert judge(after, expected=True).exit_code == 3, "a digest after the heal has no excuse"
    before = [*events, digest("replica_0.0", 2, "a"), digest("replica_1.0", 2, "b")]
    assert judge(before, expected=True).exit_code == 3, "nor one at which they were said to be equal"


def test_a_divergence_without_a_majority_fails_the_run() -> None:
    ended = [divergence("replica_0.0", 4.5, 4, "end", condemned=[])]
    end = End(False, "The run ends: replicas differ.", status=76)
    summary = summary_of(ended, end, steps_wanted=10, digests_expected=False)
    assert summary.exit_code == 5
    assert "REPLICAS DIFFERED: at step 4" in "\n".join(summary_lines(summary))
    warned = judge([divergence("replica_0.0", 4.5, 4, "warn", condemned=[])])
    assert warned.exit_code == 3 and "the run continued" in "\n".join(summary_lines(warned))


def test_by_default_the_summary_says_what_was_checked() -> None:
    events = [
        *(event(f"replica_{r}.0", 5.0, "checked", step=40, commits=38, slices=10) for r in (0, 1)),
        event("replica_1.0", 6.0, "checked", step=60, commits=20, slices=10),
        digest("replica_0.0", 61, "a"),
        digest("replica_1.0", 61, "a"),
    ]
    words = "Digests: 58 commits checked, all equal; the last full check was at step 60."
    assert words in summary_lines(judge(events))


def test_slices_are_compared_slice_by_slice() -> None:
    def part(source: str, slice_: int, value: str) -> Event:
        return event(source, 1.0, "digest", step=1, quorum_id=1, digest=value, slice=slice_, slices=2)

    same = [part("replica_0.0", 0, "a"), part("replica_1.0", 0, "a"), part("replica_1.0", 1, "b")]
    assert judge(same).digests.compared == 1 and judge(same).exit_code == 0
    assert judge([*same, part("replica_0.0", 1, "c")]).exit_code == 3


def _told_to_leave(order: str) -> list[Event]:
    return [
        event("launcher", 0.0, "spawn", replica_id="replica_1"),
        *(commit(name, 1.0, 1) for name in ("replica_0.0", "replica_1.0")),
        event("replica_1.0", 1.5, "ordered", order=order),
        *(commit(name, 2.0, 2) for name in ("replica_0.0", "replica_1.0")),
        *(event(f"replica_1.{rank}", 2.1, "end", step=2, done=False) for rank in (0, 1)),
    ]


MOVED = [
    commit("replica_0.0", 3.0, 3, 2, contributors=1),
    event("launcher", 3.1, "spawn", replica_id="replica_1", life=2),
    *(event("replica_1.0", 3.5, kind) for kind in ("start", "quorum", "catching_up", "in_sync")),
    *(commit(name, 4.0, 4, 3) for name in ("replica_0.0", "replica_1.0")),
]


@pytest.mark.parametrize(("order", "later"), [("stop", []), ("drain", []), ("drain", MOVED)])
def test_leaving_on_an_operators_order_is_not_a_failure(order: str, later: list[Event]) -> None:
    summary = judge([*_told_to_leave(order), *later])
    assert (summary.failure_count, summary.lost_steps) == (0, [])
    is_told = "1 x replica_1 was drained by an operator (step 1)." in summary_lines(summary)
    assert is_told == (order == "drain")


@pytest.mark.parametrize(("at_s", "later"), [(1.7, []), (3.3, MOVED[:2]), (5.0, MOVED)])
def test_a_death_around_a_drain_is_still_a_failure(at_s: float, later: list[Event]) -> None:
    death = event("launcher", at_s, "exit", replica_id="replica_1", rank=0, signal="SIGKILL", first=True)
    before = [one for one in _told_to_leave("drain") if one.time < at_s]
    assert [one.what for one in judge([*before, *later, death]).failures] == ["replica_1.0 died (SIGKILL)"]


def test_a_run_that_was_not_meant_to_finish_does_not_read_like_a_failure() -> None:
    text = "\n".join(summary_lines(judge(KILLED, finished=False), with_verdict=False))
    assert text.startswith("Run ended (") and "NOT FINISHED" not in text and "Exit status" not in text


def test_a_late_commit_of_a_woken_group_does_not_count_as_its_return() -> None:
    events = [
        *(commit(name, 1.0, 1) for name in ("replica_0.0", "replica_1.0")),
        event("launcher", 1.5, "chaos", action="stop", target="replica_1"),
        event("replica_0.0", 3.0, "quorum", quorum_id=2),
        commit("replica_0.0", 4.0, 3, 2, contributors=1),
        event("launcher", 4.5, "chaos", action="resume", target="replica_1"),
        commit("replica_1.0", 4.6, 2),
        event("replica_1.0", 4.7, "catching_up"),
        *(commit(name, 5.5, 5, 3) for name in ("replica_0.0", "replica_1.0")),
    ]
    (failure,) = judge(events).failures
    assert failure.after("joiner's first commit") == 4.0
