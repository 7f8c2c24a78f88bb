"""verify's plan of kills, and its verdict."""

from dataclasses import replace

import pytest

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from torchft_plus.core.process.verify_orders import ALL, Kill
from torchft_plus.tools.verify.compare import Difference
from torchft_plus.tools.verify.plan import plan_kills
from torchft_plus.tools.verify.record import InjectedKill, Record, Save, record_of
from torchft_plus.tools.verify.verdict import (
    Comparison,
    Evidence,
    Outcome,
    judge,
    judge_undisturbed,
    needs_control,
)

GROUPS = ("a", "b")
KILLS = (Kill(76, "a"), Kill(88, "b"))
CURVE = Difference("log.csv", "loss", "curve", "differs", 0.3)


def run(steps=100, weights=1.0, **facts):
    """A run whose step N commits at N seconds."""
    times_s = {step: float(step) for step in range(1, steps + 1)}
    return Record(commit_times_s=times_s, **{"first_weights": [0.0], "last_weights": [weights]} | facts)


def killed(returned=(True, True), **facts):
    landed = [
        InjectedKill(kill, kill.group, kill.step, 0.0, back)
        for kill, back in zip(KILLS, returned, strict=False)
    ]
    return run(planned=KILLS, landed=landed, **facts)


def tensor(size, key="w"):
    return Difference("model.pt", key, "tensor", "differs", size, 1e-6)


def verdict(differences, second=None, noise=(), control=None, first=None, late=True, tolerance=0.0):
    comparison = Comparison(list(differences), 1, 1, has_late_tensors=late)
    evidence = Evidence(GROUPS, first or run(), second or killed(), comparison, tolerance=tolerance)
    if needs_control(evidence):
        evidence = replace(evidence, control=control or run(), control_comparison=Comparison(list(noise)))
    return judge(evidence)


def save(step, last=False, in_all_groups=True):
    return Save(step, last, step + 0.1, step + 0.9, in_all_groups)


@pytest.mark.parametrize(
    ("record", "written_s", "kills"),
    [
        (run(), [100.5], KILLS),
        (run(), [70.5, 100.5], (Kill(46, "a"), Kill(58, "b"))),
        (run(300), [70.5, 300.5], (Kill(46, "a"), Kill(58, "b"), Kill(276, "a"), Kill(288, "b"))),
        (run(saves=[save(50), save(100, last=True)]), [100.5], (*KILLS, Kill(100, last=True))),
        (run(saves=[save(100, last=True, in_all_groups=False)]), [100.5], KILLS),
        (run(saves=[save(10), save(20), save(70)]), [20.5, 100.5], (Kill(10), *KILLS)),
        (run(4), [4.5], (Kill(1, "a"), Kill(7, "b"))),
    ],
    ids=[
        "late",
        "before-a-checkpoint",
        "twice",
        "final-save",
        "main-process-only",
        "pruned-save",
        "too-short",
    ],
)
def test_the_plan(record, written_s, kills):
    assert plan_kills(GROUPS, record, written_s) == kills


def test_all_groups_are_killed_first_if_the_run_has_an_autosave_or_one_group():
    assert plan_kills(GROUPS, run(autosaves=True), [100.5]) == (Kill(72, ALL), *KILLS)
    assert plan_kills(["a"], run(saves=[save(10)]), [100.5]) == (Kill(88, ALL),)


@pytest.mark.parametrize(
    ("groups", "autosaves", "resumed_step", "outcome"),
    [
        (["a"], True, 89, Outcome.SAFE),
        (["a"], False, 0, Outcome.SAFE),
        (["a"], True, 0, Outcome.INCONCLUSIVE),
        (GROUPS, True, 89, Outcome.INCONCLUSIVE),
    ],
    ids=["resumed", "nothing-to-resume", "autosave-untested", "no-recovery-from-peers"],
)
def test_what_a_kill_of_all_groups_shows(groups, autosaves, resumed_step, outcome):
    kill = Kill(88, ALL)
    second = run(
        planned=(kill,), landed=[InjectedKill(kill, ALL, 90, 0.0, True, resumed_step)], autosaves=autosaves
    )
    result = judge(Evidence(groups, run(), second, Comparison([], 1, 1, has_late_tensors=True)))
    assert result.outcome is outcome
    assert ("started again from step 0" in "".join(result.not_covered)) == (resumed_step == 0)


def test_steps_without_a_groups_batches_are_counted():
    def commits(*steps):
        return record_of(
            Event("a", 0, 0.0, "commit", "", {"step": n} | one) for n, one in enumerate(steps, 1)
        )

    assert commits({"contributors": 2}, {"contributors": 1}).short_steps == 1
    assert commits(*({"contributors": n, "micro_batches": 2} for n in (2, 1))).short_steps == 0


def test_equal_runs_are_safe_without_a_third_run():
    evidence = Evidence(GROUPS, run(), killed(), Comparison([tensor(1e-7)], 1, 1, has_late_tensors=True))
    assert not needs_control(evidence)
    assert judge(evidence).outcome is Outcome.SAFE
    assert "a kill during a save" in "".join(judge(evidence).not_covered)


@pytest.mark.parametrize(
    "result",
    [
        verdict([], killed(returned=())),
        verdict([], killed(returned=(True,))),
        verdict([], killed(returned=(True, False))),
        verdict([], late=False),
        verdict([tensor(1e-3)], killed(weights=1.2), [tensor(2e-4)]),
        verdict([tensor(0.5)], killed(returned=())),
        verdict([tensor(0.5)], control=run(failure="out of memory")),
        verdict([], killed(returned=(), failure="out of memory")),
        judge_undisturbed(run(), files=0),
        judge_undisturbed(run(failure="KeyError"), files=1),
    ],
)
def test_too_little_evidence_is_inconclusive(result):
    assert result.outcome is Outcome.INCONCLUSIVE


@pytest.mark.parametrize(
    ("size", "noise", "outcome"),
    [
        (1e-4, 2e-5, Outcome.SAFE),
        (5e-2, 2e-2, Outcome.SAFE),
        (1e-4, 1e-6, Outcome.INCONCLUSIVE),
        (5e-2, 1e-6, Outcome.UNSAFE),
        (0.9, 0.1, Outcome.UNSAFE),
        (1.4, 1.4, Outcome.NOT_DETERMINISTIC),
    ],
)
def test_a_difference_is_judged_against_the_control(size, noise, outcome):
    assert verdict([tensor(size)], noise=[tensor(noise)]).outcome is outcome


def test_small_updates_that_differ_between_undisturbed_runs_are_not_rounding():
    result = verdict([tensor(1e-4)], killed(weights=1.5), [tensor(1e-4)], control=run(weights=0.5))
    assert result.outcome is Outcome.NOT_DETERMINISTIC


def test_with_exact_sums_every_bit_counts_unless_there_is_a_tolerance():
    assert verdict([tensor(1e-9)], first=run(exact=True)).outcome is Outcome.UNSAFE
    assert verdict([tensor(1e-4)], first=run(exact=True), tolerance=1e-3).outcome is Outcome.SAFE


@pytest.mark.parametrize(
    ("differences", "second", "text"),
    [
        ([tensor(0.5)], killed(), "such as an EMA"),
        ([tensor(0.5)], killed(short_steps=4), "such as an EMA"),
        ([tensor(0.5)], killed(weights=1.1), "Training itself depends"),
        ([Difference("step-7.pt", "", "extra", "is new")], killed(), "A counter of the script's own"),
        (
            [CURVE, Difference("log.csv", "loss", "points", "has new points")],
            killed(),
            "A counter of the script's own",
        ),
        ([], killed(steps=130), "ends after step 130 instead of 100"),
        ([], killed(failure="a ended with exit status 1: KeyError"), "KeyError"),
    ],
)
def test_an_unsafe_verdict_names_the_likely_fix(differences, second, text):
    result = verdict(differences, second)
    assert result.outcome is Outcome.UNSAFE
    assert text in "\n".join(result.lines())


@pytest.mark.parametrize("differences", [[], [tensor(0.5)]])
def test_skipped_batches_are_never_safe(differences):
    result = verdict(differences, killed(weights=1.1, short_steps=4))
    assert result.outcome is Outcome.ELASTIC
    assert 'batch="elastic"' in result.lines()[-1]


def with_difference(code):
    return {"unaccepted": [code.value], "reservations": [Reservation(code, "it differs")]}


HALTED = {"halted_for": "same_data", "failure": "split the data"}


@pytest.mark.parametrize(
    ("result", "outcome", "text"),
    [
        (judge_undisturbed(run(0, **HALTED), files=0), Outcome.NOT_STOCK, "split the data"),
        (
            judge_undisturbed(run(**with_difference(Code.DIVERGED)), 1),
            Outcome.NOT_STOCK,
            "it differs [diverged]",
        ),
        (verdict([], killed(**HALTED)), Outcome.UNSAFE, "stops after a kill: split the data"),
        (verdict([], killed(**with_difference(Code.DIVERGED))), Outcome.UNSAFE, "accept_differences"),
        (verdict([], killed(**with_difference(Code.CHECKPOINTS_NOT_WRITTEN))), Outcome.SAFE, "bit for bit"),
        (
            verdict([], killed(reservations=[Reservation(Code.DIVERGED, "accepted")])),
            Outcome.SAFE,
            "bit for bit",
        ),
    ],
)
def test_a_difference_that_a_run_reports_counts_although_the_files_match(result, outcome, text):
    assert result.outcome is outcome and text in result.lines()[-1]


def test_names_that_vary_without_kills_are_listed_as_not_covered():
    result = verdict(
        [Difference("out/x1.log", "", "extra", "")], noise=[Difference("out/y2.log", "", "extra", "")]
    )
    assert result.outcome is Outcome.SAFE
    assert "out/x1.log: different in every run" in "".join(result.not_covered)


def test_other_logged_values_alone_have_their_own_outcome():
    assert verdict([CURVE]).outcome is Outcome.LOGS_DIFFER
    assert "Log the job's value" in "".join(verdict([CURVE]).advice)
    assert verdict([CURVE, tensor(0.5)]).outcome is Outcome.UNSAFE


@pytest.mark.parametrize("files", [0, 1])
def test_a_run_that_resumes_from_its_end_is_told_to_hide_its_output(files):
    result = judge_undisturbed(run(steps=0), files=files)
    assert result.outcome is Outcome.INCONCLUSIVE and "--output" in result.advice[0]
