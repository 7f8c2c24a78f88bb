"""The draws cover what they claim, a failure shrinks, and the judge notices each kind of difference."""

import dataclasses
import itertools

import pytest
import torch

from differential import seeds
from differential.jobs import STEPS
from differential.judge import Record, Result, judge
from differential.known import KNOWN, Known, known_for, surprises
from differential.launch import Report
from differential.traits import SYNCHRONOUS, VALUES, Case, draw, parse, shrink


def test_every_value_is_drawn_and_every_case_has_a_command():
    cases = [draw(seed) for seed in range(400)]
    assert [parse(case.words()) for case in cases] == cases
    for name, values in VALUES.items():
        assert {getattr(case, name) for case in cases} == set(values)


@pytest.mark.parametrize(
    ("word", "text"), [("rank=2", "not a trait"), ("ranks=3", "one of 1, 2"), ("parallel=zero1", "needs")]
)
def test_a_wrong_trait_is_refused(word, text):
    with pytest.raises(ValueError, match=text):
        parse([word])


def test_ci_recovers_every_front_end_on_both_devices_and_meets_every_known_defect():
    killed = [case for case in map(draw, seeds.essential(0)) if case.has(fault=("kill", "kills"))]
    for trait in ("device", "ranks"):
        found = {(case.front_end, getattr(case, trait)) for case in killed}
        assert found == set(itertools.product(SYNCHRONOUS, VALUES[trait]))
    assert [known_for(draw(seed)) for seed in seeds.expected_failures()] == [[one] for one in KNOWN]


def test_a_failure_shrinks_to_its_cause_and_what_that_needs():
    case = Case("trainer", 2, "zero2", "bf16", lora=True, device="cuda", condition="gil_pause", fault="kill")
    shortest = shrink(case, lambda one: one.has(parallel="zero2", fault="kill"))
    assert shortest.words() == ["front_end=trainer", "parallel=zero2", "fault=kill"]


def test_a_known_defect_must_happen_and_excuses_nothing_else(monkeypatch):
    monkeypatch.setattr("differential.known.KNOWN", [Known("defect", {"ranks": 2}, "steps", ("status",))])
    assert not surprises(Case(ranks=2), {"steps": "", "status": ""})
    assert list(surprises(Case(ranks=2), {"status": ""})) == ["defect"]
    assert list(surprises(Case(ranks=2), {"steps": "", "weights": ""})) == ["weights"]
    assert list(surprises(Case(), {"steps": ""})) == ["steps"]


def trace(first=1, last=STEPS, pid=10):
    steps = [0, *range(first, last + 1)]
    return [
        Report(group, 0, pid + group, step, [2 * step + group], b"") for step in steps for group in (0, 1)
    ]


def result(folder, reports=None, status=0, weight=1.0, names=("model-6.pt", "model-30.pt")):
    folder.mkdir()
    for name in names:
        torch.save({"weight": torch.tensor([0, weight])}, folder / name)
    return Result(folder, [Record(status, reports or trace())])


@pytest.mark.parametrize(
    ("fault", "ours", "expected"),
    [
        ("none", {}, []),
        ("none", {"status": 8}, ["status"]),
        ("none", {"weight": 1.0001}, ["weights"]),
        ("none", {"weight": float("nan")}, ["weights"]),
        ("none", {"weight": 1}, ["weights"]),
        ("none", {"names": ["model-30.pt"]}, ["files"]),
        ("none", {"names": ["model-6.pt", "model-30.pt", "model.partial"]}, ["files"]),
        ("none", {"reports": trace()[:-1]}, ["samples"]),
        ("none", {"reports": trace(last=STEPS + 1)}, ["steps"]),
        ("none", {"reports": trace(last=8) + trace(first=7, pid=20)}, ["restarts", "steps"]),
        ("kill", {}, ["restarts"]),
        ("total_loss", {"status": 4, "reports": trace(last=14) + trace(first=13, pid=20)}, []),
        ("total_loss", {"status": 4, "reports": trace(last=14) + trace(first=7, pid=20)}, ["steps"]),
    ],
)
def test_the_judge_names_each_difference(tmp_path, fault, ours, expected):
    assert (
        list(judge(Case(fault=fault), result(tmp_path / "stock"), result(tmp_path / "ours", **ours)))
        == expected
    )


def test_short_steps_need_a_reservation_and_a_healthy_group_none(tmp_path):
    stock = result(tmp_path / "stock")

    def verdict_fails(case, *reservations):
        ours = Result(stock.output, [Record(0, trace(), reservations)])
        return "verdict" in judge(case, stock, ours)

    elastic = Case("titan", batch="unset", fault="kill")
    assert verdict_fails(elastic) and not verdict_fails(elastic, 'set fault_tolerance.batch = "constant"')
    assert verdict_fails(Case(), "a returning group's gradient could not be checked")


@pytest.mark.parametrize(
    ("moment", "trains_alone", "doubt", "is_accepted"),
    [
        ("recovery", True, "could not be checked", True),
        ("recovery", False, "could not be checked", False),
        ("recovery", True, "differed from the others'", False),
        ("step", True, "could not be checked", False),
    ],
)
def test_a_returning_group_is_unchecked_only_without_a_witness(
    tmp_path, moment, trains_alone, doubt, is_accepted
):
    stock = result(tmp_path / "stock")
    batch_of_group_0 = Report(1, 0, 11, 9, [18], b"")
    reports = trace() + [batch_of_group_0] * trains_alone
    ours = Result(stock.output, [Record(0, reports, (f"a returning group's gradient {doubt}",))])
    case = Case(condition="gil_pause", paused="one_rank", moment=moment)
    assert ("verdict" not in judge(case, stock, ours)) == is_accepted


def test_a_fault_that_has_not_happened_is_no_success(tmp_path):
    stock = result(tmp_path / "stock")
    assert list(judge(Case(), stock, dataclasses.replace(stock, unfinished="slow_close"))) == ["recovery"]
