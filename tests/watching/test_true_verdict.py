"""The verdict on synthetic runs in which the obvious reading of the events is wrong."""

import random
from dataclasses import replace

import pytest
from made_up import BEGAN, begin, event, history_of, step

from lighthouse.history.report import report_of
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.config.chaos import Chaos
from torchft_plus.core.launch.display.start_watch import StartWatch
from torchft_plus.core.launch.faults.chaos import ChaosSchedule, describe

AB = ["a", "b"]


def start(launcher=True, **run):
    if launcher:
        yield event("launcher", 0, "run", groups=AB, **run)
        yield from (event("launcher", 0, "spawn", replica_id=name, life=1) for name in AB)
    yield from (event(name, 0, "start") for name in AB)
    yield from (event(name, 0, "quorum", quorum_id=1, in_sync=True, members=AB) for name in AB)
    yield from (event(name, 0, "digest", step=0, digest="x") for name in AB)


def steps(first, last, names=AB, late_s=0.0, **fields):
    return [
        one for number in range(first, last + 1) for one in step(names, number, number + late_s, **fields)
    ]


def finish(at_s=99):
    return [event("launcher", at_s, "over", finished=True, exit_code=0)]


def summary_of(*parts):
    return history_of(*parts).summary()


def codes_and_texts(*parts):
    """Return the reservations as the launcher finds them, which has not logged the end yet."""
    summary = history_of(*parts).summary(End(True, ""))
    return [(one.code, one.text) for one in summary.coded_reservations]


def test_an_undisturbed_run_has_no_reservation():
    assert summary_of(start(), steps(1, 30), finish()).reservations == []


def test_skipped_batches_are_counted_once_and_are_a_reservation():
    skips = [
        event(group, 31, "batches_skipped", step=step, groups=2, samples=16)
        for step in (4, 5, 6)
        for group in "ab"
    ]
    [(code, text)] = codes_and_texts(start(), steps(1, 30), skips)
    assert code == "batches_skipped" and "6 batches" in text and "48 samples" in text


@pytest.mark.parametrize(("last", "late_s", "stalls"), [(30, 181, [2]), (3, 181, [2]), (30, 3, [])])
def test_the_first_gap_is_a_stall_unless_it_may_be_warm_up(last, late_s, stalls):
    summary = summary_of(start(), steps(1, 1), steps(2, last, late_s=late_s))
    assert [stall.step for stall in summary.stalls] == stalls and summary.stall_count == len(stalls)
    assert all((stall.seconds, stall.normal_step_s) == (182, 1) for stall in summary.stalls)


@pytest.mark.parametrize(("retries", "count"), [(0, 0), (2, 1)])
def test_a_long_first_step_is_a_stall_only_if_it_was_repeated(retries, count):
    summary = summary_of(start(), steps(1, 1, late_s=120, retries=retries), steps(2, 9, late_s=120))
    assert summary.stall_count == count


def test_an_ordered_fault_that_had_no_effect_is_not_a_failure():
    order = event("launcher", 5.5, "chaos", action="kill_host", target="b")
    summary = summary_of(start(), steps(1, 5), [order], steps(6, 30), finish())
    assert (summary.failures, summary.failure_count) == ([], 0)
    assert summary.reservations == summary.missed_faults != []
    struck = summary_of(start(), steps(1, 5), [order], steps(6, 8), steps(9, 30, ["a"]), finish())
    assert (struck.failure_count, struck.missed_faults) == (1, [])


def test_a_chaos_entry_that_never_fired_is_named():
    entries = [Chaos(at_event="in_sync", kill="b"), Chaos(at_event="fetched", kill="a")]
    schedule = ChaosSchedule(entries, 0)
    schedule.feed(event("b", 1, "in_sync"), 1)
    (injection,) = schedule.tick(1, AB)
    fired = event("launcher", 1, "chaos", action="slow", target="b", entry=injection.entry)
    summary = summary_of(start(chaos=list(map(describe, entries))), steps(1, 9), [fired], finish())
    (reservation,) = summary.reservations
    assert 'kill = "a", at_event = "fetched"' in reservation
    over = event("launcher", 99, "over", finished=True, unfired=[1])
    restarted_lighthouse = summary_of(start(chaos=list(map(describe, entries))), steps(1, 9), [over])
    assert restarted_lighthouse.reservations == [reservation]


@pytest.mark.parametrize("has_lighthouse_log", [True, False])
def test_an_evicted_group_is_absent_from_its_eviction_on(has_lighthouse_log):
    announce = event("lighthouse", 39, "announce", cause="failed_together", replica_id="b", text="a link")
    history = history_of(
        start(),
        steps(1, 17),
        [announce] if has_lighthouse_log else [],
        [event("a", 39.5, "quorum", quorum_id=2, members=["a"], in_sync=True)],
        steps(18, 37, ["a"], 22, quorum_id=2),
        [event("b", 60, "catching_up")],
    )
    summary = history.summary()
    (failure,) = summary.failures
    assert (failure.replica_id, failure.step, summary.stalls[0].cause) == ("b", 17, failure.what)
    assert [one.text for one in summary.incidents] == ["a link"] * has_lighthouse_log
    assert history.charts.account["groups that are down"] == pytest.approx(10)


def test_a_divergence_is_a_reservation_and_a_rejected_replay_is_not():
    healed = event("a", 9.5, "divergence", step=9, outcome="heal", condemned=["b"], equal_until=7)
    [(code, text)] = codes_and_texts(start(), steps(1, 9), [healed])
    assert (code, text.split()[0]) == ("diverged", "b")
    rejected = summary_of(start(), steps(1, 9), [event("b", 9.5, "replay_rejected", step=9)], finish())
    assert (rejected.reservations, len(rejected.incidents)) == ([], 1)


@pytest.mark.parametrize(
    ("slow_steps", "delay_s", "named"), [(8, 0.66, True), (40, 0.2, True), (3, 0.9, False)]
)
def test_a_group_that_kept_the_others_waiting_is_a_reservation_even_if_it_recovered(
    slow_steps, delay_s, named
):
    slow = steps(11, 10 + slow_steps, waits_s={"a": delay_s, "b": 0.0})
    summary = summary_of(start(), steps(1, 10), slow, steps(11 + slow_steps, 80), finish())
    assert summary.stragglers == ({"b": pytest.approx(slow_steps * delay_s)} if named else {})
    assert len(summary.reservations) == named


def test_a_warning_is_a_reservation_only_if_it_names_one():
    warnings = [event(name, 5, "warning", text=f"{name} doubts", reservation="it is in doubt") for name in AB]
    warnings.append(event("a", 5, "warning", text="harmless"))
    summary = summary_of(start(), steps(1, 4), warnings, steps(5, 30), finish())
    assert summary.reservations == ["it is in doubt"] and len(summary.incidents) == 3


def test_waits_spread_over_all_groups_name_no_straggler():
    draw = random.Random(0)
    noisy = [steps(n, n, waits_s={name: draw.uniform(0, 0.7) for name in AB}) for n in range(1, 500)]
    assert summary_of(start(), *noisy, finish(500)).reservations == []


def test_waits_during_a_recovery_name_no_straggler():
    """c's restart takes CPU time from b, and c's own first steps are slow."""
    names, slow_b, slow_c = [*AB, "c"], {"a": 0.6, "b": 0.0}, {"a": 0.6, "b": 0.6, "c": 0.0}
    killed = [
        *begin(names, 200),
        *steps(3, 10, names),
        event("launcher", 10.1, "exit", replica_id="c", first=True, signal="SIGKILL"),
    ]
    back = [
        event("launcher", 10.2, "spawn", replica_id="c", life=2),
        *steps(11, 20, waits_s=slow_b),
        event("c", 20.1, "start"),
        event("c", 20.2, "in_sync"),
    ]
    warm_up = steps(21, 25, names, waits_s=slow_c)
    assert summary_of(killed, back, warm_up, steps(26, 40, names)).stragglers == {}
    assert list(summary_of(killed, back, steps(21, 40, names, waits_s=slow_c)).stragglers) == ["c"]
    assert list(summary_of(killed, steps(11, 100, waits_s=slow_b)).stragglers) == ["b"]


@pytest.mark.parametrize("is_in_sync", [True, False])
def test_a_group_that_is_in_sync_at_the_end_is_not_absent(is_in_sync):
    joins = [event("b", 0.1, "catching_up"), *[event("b", 0.2, "in_sync", step=0)] * is_in_sync]
    syncs = [one for n in (1, 2) for one in steps(n, n, ["a"]) + steps(n, n, ["b"], contributed=False)]
    history = history_of(start(steps_per_commit=5), joins, syncs, finish())
    absences = history.record.absences
    assert (absences.not_yet_counted, absences.absent) == ((["b"], []) if is_in_sync else ([], ["b"]))
    missing, reservation = history.summary(End(True, "")).coded_reservations
    assert missing.code == "contributions_missing" and "2 of 4" in missing.text
    assert reservation.code == "ended_short" and ("without b" in reservation.text) != is_in_sync


def test_a_stall_names_the_group_that_was_waited_for():
    long = steps(11, 11, late_s=20, waits_s={"a": 20.0, "b": 0.0})
    (stall,) = summary_of(start(), steps(1, 10), long, steps(12, 15, late_s=20)).stalls
    assert stall.cause.endswith(" b")


@pytest.mark.parametrize("has_lighthouse_log", [True, False])
def test_a_total_loss_counts_the_steps_that_it_undid(has_lighthouse_log):
    told = [
        event("lighthouse", 10, "announce", cause="total_loss", lost_steps=2, text="any wording"),
        event("lighthouse", 10, "formed", quorum_id=2, base_step=4),
    ]
    quorums = [event(name, 10, "quorum", quorum_id=2, members=AB, base_step=4, reload=True) for name in AB]
    again = steps(5, 12, late_s=6, quorum_id=2)
    report = report_of(history_of(start(), steps(1, 9), told * has_lighthouse_log, quorums, again))
    assert (report["total_loss_count"], report["rolled_back_step_count"]) == (1, 5)
    assert not any("survivors: 0" in line or "FORKED" in line for line in report["summary"])


@pytest.mark.parametrize("base_step", [0, 4])
def test_a_run_that_ends_right_after_a_total_loss_admits_its_reservations_and_its_loss(base_step):
    doubt = [event("a", 2, "warning", text="a doubt", reservation="a doubt", code="same_data")]
    saved = [event("a", 4.5, "saved", step=4, commit=4, name="step-4")] * bool(base_step)
    stored = {"reservations": ["a doubt"], "reservation_codes": ["same_data"]}
    lost = [
        event("lighthouse", 10, "announce", cause="total_loss", lost_steps=9 - base_step, text="any wording"),
        event("lighthouse", 10, "formed", quorum_id=2, base_step=base_step),
        *(event(name, 10, "quorum", quorum_id=2, members=AB, base_step=base_step) for name in AB),
        event("launcher", 11, "over", finished=False, exit_code=1, **stored),
    ]
    text = "\n".join(report_of(history_of(start(), steps(1, 9), doubt, saved, lost))["summary"])
    assert "[same_data]" in text and f"Steps lost by total loss: at least {9 - base_step}." in text
    assert f"{base_step} steps committed" in text
    assert "no step is lost" not in text and ("is on disk" in text) == bool(base_step), text


def test_a_total_loss_voids_the_final_writer_without_the_lighthouses_log():
    ended = [event("a", 9.5, "end", step=9, done=True, writer="a")]
    quorums = [event(name, 10, "quorum", quorum_id=2, members=AB, base_step=4, reload=True) for name in AB]
    assert history_of(start(), steps(1, 9), ended).record.output.writer == "a"
    again = steps(5, 6, late_s=6, quorum_id=2)
    assert history_of(start(), steps(1, 9), ended, quorums, again).record.output.writer == ""


def test_the_verdict_ignores_the_wording_of_messages():
    words = [
        event("lighthouse", 9.1, "announce", text="total loss: 5 steps are lost"),
        event("lighthouse", 9.2, "lost", replica_id="a", left=True, reason="silent"),
        event("lighthouse", 9.3, "lost", replica_id="b", left=False, reason="it left in good order"),
    ]
    summary = summary_of(start(), steps(1, 9), words)
    assert (summary.total_losses, [one.replica_id for one in summary.failures]) == ([], ["b"])


def stopped(launcher):
    return [
        *start(launcher),
        *steps(1, 9),
        *(event(name, 9.1, "ordered", order="stop") for name in AB),
        *(event(name, 9.2, "left") for name in AB),
        *(event(name, 9.3, "end", step=9, done=False) for name in AB),
    ]


def test_a_run_that_was_given_up_without_a_launcher_says_why_and_what_is_saved():
    reason = "no usable quorum for 600 s: b.1 on node7 failed with a"
    given_up = [
        *start(False),
        *steps(1, 9),
        *(event(name, 9.1, "gave_up", reason=reason) for name in ("lighthouse", *AB)),
        *(event(name, 9.2, "left") for name in AB),
        event("a", 9.25, "saved", step=9, commit=9, resumable=True),
        *(event(name, 9.3, "end", step=9, done=False) for name in AB),
    ]
    report = report_of(history_of(given_up))
    assert (report["state"], report["exit_code"], report["failure_count"]) == ("ended", 75, 0)
    assert reason in report["summary"][0]
    assert report["summary"][-2] == "The checkpoint of step 9 is on disk, so no step is lost."

    again = [event("a", 20, "start"), event("a", 21, "quorum"), event("a", 22, "end", step=9, done=False)]
    assert report_of(history_of(given_up, again))["exit_code"] == 10


def test_a_stopped_run_without_a_launcher_has_ended():
    report = report_of(history_of(stopped(False)), now_s=BEGAN + 999)
    assert (report["state"], report["exit_code"], report["failure_count"]) == ("ended", 1, 0)
    assert report_of(history_of(stopped(False), [event("a", 20, "start")]))["state"] == "running"


@pytest.mark.parametrize(
    "crash",
    [
        event("launcher", 9.5, "exit", replica_id="b", rank=0, status=1, first=True, last_line="KeyError: 1"),
        event("b", 9.5, "crashed", status=1, reason="KeyError: 1"),
    ],
)
def test_a_crash_after_a_graceful_leave_is_a_crash(crash):
    report = report_of(history_of(stopped(crash.kind == "exit"), [crash]))
    assert [(one["replica_id"], one["message"]) for one in report["failures"]] == [("b", "KeyError: 1")]
    assert [group["state"] == "left" for group in report["groups"]] == [True, False]


def test_a_crash_overrides_the_decision_that_the_group_left():
    left = [event("lighthouse", 9.4, "lost", replica_id=name, left=True, sentence=name) for name in AB]
    report = report_of(
        history_of(stopped(False), left, [event("b", 9.5, "crashed", status=1, reason="KeyError")])
    )
    kept, crash = (decision["text"] for decision in report["decisions"])
    assert kept == "a" and "KeyError" in crash


def test_a_script_that_fails_after_its_shutdown_has_not_finished():
    ends = [event(name, 9.3, "end", step=9, done=True) for name in AB]
    crashes = [replace(one, kind="crashed", fields={"status": 3}) for one in ends]
    assert report_of(history_of(start(False), steps(1, 9), ends))["exit_code"] == 0
    assert report_of(history_of(start(False), steps(1, 9), ends, crashes))["exit_code"] == 1


def test_goodput_does_not_depend_on_how_long_the_lighthouse_ran_before():
    early = [event("lighthouse", -500, "listening")]
    assert report_of(history_of(early, stopped(False)))["goodput"] == pytest.approx(8 / 9)


def test_a_group_without_a_manager_is_reported_once_within_a_minute():
    watch = StartWatch()
    for name in ("lighthouse", "with_manager", "without_manager"):
        watch.feed(event("launcher", 0, "spawn", replica_id=name, life=1), 0)
    watch.feed(event("with_manager", 5, "start"), 5)
    (warning,) = filter(None, map(watch.warning, range(60)))
    assert "without_manager" in warning and "with_manager" not in warning and not watch.warning(999)


def test_the_stock_job_of_a_rehearsal_is_not_asked_for_a_manager():
    watch = StartWatch(is_stock_job=True)
    watch.feed(event("launcher", 0, "spawn", replica_id="a", life=1), 0)
    assert not watch.warning(999)


def test_a_patched_tool_may_take_minutes_to_create_its_trainer():
    watch = StartWatch(patch_trainers=True)
    watch.feed(event("launcher", 0, "spawn", replica_id="a", life=1), 0)
    assert not watch.warning(200) and "no Manager after 300 s in a" in watch.warning(300)


def test_a_rank_that_starts_before_the_launcher_logs_its_spawn_keeps_its_timeline():
    early = [
        event("launcher", 5.1, "exit", replica_id="b", rank=0, signal="SIGKILL", first=True, incarnation="1"),
        event("b", 5.2, "start", incarnation="2"),
        event("b", 5.3, "quorum", quorum_id=2, in_sync=False, members=AB),
        event("launcher", 5.4, "spawn", replica_id="b", life=2, incarnation="2", start="zygote"),
    ]
    (failure,) = summary_of(start(), steps(1, 5), early, steps(6, 9, quorum_id=2), finish()).failures
    moments = {one.name: (round(one.after_s, 3), one.note) for one in failure.moments}
    assert (moments["restarted"], moments["program up"]) == ((0.1, "zygote"), (0.1, ""))
    assert moments["in a quorum"][0] == 0.2


@pytest.mark.parametrize(
    ("action", "alone", "expected"),
    [
        ("applied", True, []),
        ("applied", False, []),
        ("dropped", True, ["batches were dropped for gradient spikes"]),
    ],
)
def test_a_spike_is_listed_and_is_a_reservation_only_if_its_batch_is_dropped(action, alone, expected):
    spike = event("b", 31, "spike", step=30, action=action, alone=alone, text="gradient spike in step 30")
    summary = summary_of(start(), steps(1, 30), [spike], finish())
    assert summary.reservations == expected
    assert [one.kind for one in summary.incidents] == ["spike"]


@pytest.mark.parametrize("life", [1, 2])
@pytest.mark.parametrize("spawn_s", [5, 6.5, 7.5, 9])
def test_a_late_spawn_event_does_not_erase_the_outcome_of_its_process(life, spawn_s):
    def spawn(at_s, number):
        return event(
            "launcher", at_s, "spawn", replica_id="a", life=number, incarnation=str(number), start="zygote"
        )

    earlier = [spawn(0, 1), event("a", 1, "start", incarnation="1"), event("a", 2, "fatal", status=75)]
    events = [
        event("launcher", 0, "run", groups=["a"]),
        *(earlier if life == 2 else ()),
        spawn(spawn_s, life),
        event("a", 6, "start", incarnation=str(life)),
        *step(["a"], 1, 7),
        event("a", 8, "end", step=1, done=True),
    ]
    group = history_of(sorted(events, key=lambda one: one.time)).progress.replicas["a"]
    assert (group.lives, group.done, group.status) == (life, True, 0)


@pytest.mark.parametrize(("own_s", "stragglers"), [(0.4, {}), (0.9, {"a": pytest.approx(39 * 0.5)})])
def test_a_group_is_not_slow_because_it_has_more_micro_batches(own_s, stragglers):
    larger = steps(1, 41, ["a"], waits_s={"a": 0}, own_s=own_s, units=2, contributors=2)
    smaller = steps(1, 41, ["b"], waits_s={"b": own_s - 0.2}, own_s=0.2, units=1, contributors=2)
    history = history_of(start(), sorted(larger + smaller, key=lambda one: one.time))
    assert history.summary().stragglers == stragglers
    assert list(history.charts.slow()) == list(stragglers)


def test_the_busy_blocks_of_one_step_count_as_one_save():
    blocks = [event("a", 9, "busy", step=step, activity="saving") for step in (2, 4, 4, 4)]
    (incident,) = summary_of(start(), steps(1, 4), blocks, finish()).incidents
    assert (incident.text, incident.count) == ("a was saving", 2)


def test_a_first_spawn_after_the_scripts_end_is_not_a_restart():
    events = [
        event("launcher", 0, "run", groups=["a"]),
        event("a", 1, "start"),
        event("a", 2, "end", step=9, done=True),
        event("launcher", 3, "spawn", replica_id="a", life=1),
    ]
    assert not summary_of(events, finish()).failures and "no_step_taken" in dict(codes_and_texts(events))


def bad_row(*later):
    """Step 4 is on disk. Both groups raise after step 9, while the first is restarting."""
    saved = event("a", 4.5, "saved", step=4, commit=4)
    errors = [
        event("launcher", at_s, "exit", replica_id=name, status=1, first=True, last_line=message)
        for name, at_s, message in [("a", 10, "TypeError: no text"), ("b", 11, "ValueError: again")]
    ]
    loss = event("lighthouse", 12, "announce", cause="total_loss", text="total loss: all groups must restart")
    order = event("a", 12, "fatal", status=75, cause="total_loss", reason="it loads the checkpoint")
    history = history_of(start(), steps(1, 4), [saved], steps(5, 9), errors, [loss, order], *later)
    return history.summary(End(False, "no group is left"))


def test_a_run_that_ends_within_a_total_loss_counts_from_its_checkpoint():
    summary = bad_row()
    assert (summary.steps, summary.saved_step, summary.rolled_back_step_count) == (9, 4, 5)
    lines = summary_lines(summary)
    assert lines[1] == "First error: a.0 died (exit status 1) after step 9: TypeError: no text"
    assert summary.failure_count == 2 and any("steps 5 to 9 are lost" in line for line in lines)


def test_a_total_loss_that_restarts_the_groups_is_counted_once():
    summary = bad_row(
        [event("lighthouse", 13, "announce", cause="total_loss", lost_steps=5, text="5 steps are lost")],
        [event("lighthouse", 13, "formed", quorum_id=2, base_step=4)],
    )
    assert (summary.total_losses, summary.rolled_back_step_count) == (["5 steps are lost"], 5)
