"""The cases cover what they claim, a failure shrinks, and the judge notices each kind of difference."""

import dataclasses
import importlib
import itertools
import runpy
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DistributedSampler
from torch.utils.tensorboard import SummaryWriter

from differential import cases, play, seeds, spellings
from differential.jobs import EPOCHS, IGNORED, NAN_STEP, STEPS, recipe, with_plain
from differential.jobs.data import TrainingData
from differential.judge import TOLERANCE, Record, Result, judge, miscounted_steps
from differential.known import KNOWN, ORACLE, Known, known_for, surprises
from differential.launch import Report
from differential.traits import DRAWN, VALUES, Case, draw, parse, shrink

FIXED = [*cases.IN_CI.values(), *cases.IN_LONG.values()]


def test_every_value_is_drawn_and_every_case_has_a_command():
    drawn = [draw(seed) for seed in range(400)]
    assert [parse(case.words()) for case in drawn] == drawn
    for name, values in DRAWN.items():
        assert {getattr(case, name) for case in drawn} == set(values)


@pytest.mark.parametrize(
    ("word", "text"), [("rank=2", "not a trait"), ("ranks=3", "one of 1, 2"), ("parallel=zero1", "needs")]
)
def test_a_wrong_trait_is_refused(word, text):
    with pytest.raises(ValueError, match=text):
        parse([word])


def played_cases():
    """Yield whether each end-to-end test of this folder is TorchTitan's, and whether it is long."""
    for file in Path(__file__).parent.glob("test_*.py"):
        module = importlib.import_module(f"differential.{file.stem}")
        for test in (one for name, one in vars(module).items() if name.startswith("test_")):
            marks = [*getattr(module, "pytestmark", ()), *getattr(test, "pytestmark", ())]
            if not any(mark.name == "e2e" for mark in marks):
                continue
            for row in itertools.product(*(mark.args[1] for mark in marks if mark.name == "parametrize")):
                own = [mark for value in row for mark in getattr(value, "marks", ())]
                yield "'titan'" in repr(row), any(mark.name == "long" for mark in marks + own)


def test_a_third_of_the_cases_are_torchtitans_in_ci_and_with_the_long_ones():
    played = list(played_cases())
    in_ci = [is_titan for is_titan, is_long in played if not is_long]
    assert 3 * sum(in_ci) >= len(in_ci) >= len(cases.IN_CI)
    assert 3 * sum(is_titan for is_titan, _ in played) >= len(played) > len(FIXED)


def test_ci_takes_torchtitan_through_a_failure_with_a_split_model_rccl_and_diloco():
    titan = [case for case in cases.IN_CI.values() if case.front_end == "titan"]
    killed = [case for case in titan if case.fault == "kill"]
    assert {case.parallel for case in killed} == {"ddp", "fsdp2", "tensor", "pipeline", "context"}
    assert any(case.rocm for case in killed)
    assert any(case.windows == "diloco" for case in titan)


def test_ci_has_masked_tokens_and_a_nan():
    masked = {(case.front_end, case.batch) for case in cases.IN_CI.values() if case.masked}
    assert masked >= {("titan", "constant"), ("titan", "elastic"), ("plain", "constant")}
    assert {case.front_end for case in cases.IN_CI.values() if case.nan} >= {"titan", "plain"}


def test_the_ranks_have_unequal_numbers_of_labels():
    data = TrainingData(SimpleNamespace(case=Case(masked=True), shards=None))
    loaders = (data.make_loader(rank, 2, DistributedSampler) for rank in range(2))
    first, second = ([int((one["labels"] != IGNORED).sum()) for one in loader] for loader in loaders)
    assert first != second and min(first + second) > 0


@pytest.mark.parametrize(
    ("words", "keys"),
    [
        ("front_end=titan masked=True nan=True fault=kill", {}),
        ("front_end=accelerate batch=wait fault=kill", {}),
        ("front_end=trainer batch=wait", {"batch": "wait"}),
        ("front_end=titan batch=elastic", {"batch": "elastic"}),
    ],
)
def test_a_run_file_has_only_the_keys_that_a_trait_asks_for(tmp_path, words, keys):
    play._launcher(parse(words.split()), tmp_path, ["rank.py"])
    assert tomllib.loads((tmp_path / "run.toml").read_text())["fault_tolerance"] == {"enable": True, **keys}


def test_the_fixed_cases_have_nearly_every_value():
    absent = {
        (name, value)
        for name, values in VALUES.items()
        for value in set(values) - {getattr(case, name) for case in FIXED}
        if name != "variant"
    }
    assert absent == {("condition", "very_late_rank"), ("pause_s", 45)}


def test_the_fixed_cases_kill_every_front_end_and_meet_every_known_defect():
    killed = [case for case in FIXED if case.has(fault=("kill", "kills"))]
    assert {case.front_end for case in killed} == set(VALUES["front_end"])
    assert {case.reader for case in killed if case.batch == "constant"} == set(VALUES["reader"])
    waiting = {case.stock_job().front_end for case in FIXED if case.batch == "wait"}
    assert waiting >= {"plain", "titan", "trainer", "accelerate", "lightning"}
    assert [known for known in map(known_for, FIXED) if known] == [[one] for one in KNOWN]


@pytest.mark.parametrize("seed", range(0, 1000, 100))
def test_a_seeded_case_is_small_and_short(seed):
    for case in cases.seeded(seed).values():
        assert case.is_possible() and case.world_size <= 4
        assert not seeds.waits_for_minutes(case) and not known_for(case)


def test_fewer_cases_have_all_pairs_of_many_seeds():
    drawn = [case for case in map(draw, range(60)) if not known_for(case)]
    chosen = seeds.all_pairs(range(60))
    assert set(chosen) < set(drawn)
    assert {(case.fault, case.ranks) for case in drawn if not seeds.waits_for_minutes(case)} <= {
        (case.fault, case.ranks) for case in chosen
    }


@pytest.mark.parametrize("spelling", VALUES["spelling"])
def test_all_spellings_make_the_same_call_and_only_one_names_it(spelling, tmp_path, monkeypatch):
    spellings.write(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    kind = runpy.run_path(tmp_path / f"script_{spelling}.py")["SamplerEpochs"]
    sampler = DistributedSampler([], 1, 0)
    kind(SimpleNamespace(sampler=sampler)).begin(2)
    assert sampler.epoch == 14
    assert ("set_epoch" in kind.begin.__code__.co_names) == (spelling == "inline")


def train_in_one_process(precision, choose=lambda step, batches: batches):
    """Return the weights of a job of four ranks, in which each step averages the batches that ``choose`` returns."""
    case = Case(precision=precision, ranks=2)
    job = SimpleNamespace(case=case, counts_work=False, shards=None, report=lambda step, samples: None)
    done = 0
    model = recipe.Classifier(job, lambda: done)
    optimizer = recipe.make_optimizer(model)
    loaders = [TrainingData(job).make_loader(rank, 4, DistributedSampler) for rank in range(4)]
    for batches in list(zip(*loaders, strict=True)) * EPOCHS:
        chosen = choose(done + 1, batches)
        for batch in chosen:
            recipe.backward(case, model, batch)
        for parameter in model.parameters():
            parameter.grad /= len(chosen)
        with_plain.update(model, optimizer, None)
        done += 1
    return model.state_dict()


def test_the_tally_shows_a_lost_or_repeated_batch_but_not_rounding():
    whole = train_in_one_process("bf16")
    assert not miscounted_steps(whole, train_in_one_process("float32"))

    short = train_in_one_process("bf16", lambda step, batches: batches[1:] if step == STEPS else batches)
    torch.testing.assert_close(short, whole, rtol=0, atol=TOLERANCE["bf16"])
    assert miscounted_steps(whole, short) == [STEPS]

    for choose in (lambda step, batches: batches[1:], lambda step, batches: batches + batches[:1]):
        assert miscounted_steps(whole, train_in_one_process("bf16", choose)) == list(range(1, STEPS + 1))


def test_a_failure_shrinks_to_its_cause_and_what_that_needs():
    case = Case("trainer", 2, "zero2", "bf16", lora=True, device="cuda", condition="gil_pause", fault="kill")
    shortest = shrink(case, lambda one: one.has(parallel="zero2", fault="kill"))
    assert shortest.words() == ["front_end=trainer", "parallel=zero2", "fault=kill"]


def test_a_known_defect_must_happen_and_excuses_nothing_else(monkeypatch):
    defect = Known("defect", {"ranks": 2}, fails="steps", code="short_steps", may_fail=("status",))
    monkeypatch.setattr("differential.known.KNOWN", [defect])
    assert not surprises(Case(ranks=2), {"steps": "", "status": ""})
    assert list(surprises(Case(ranks=2), {"status": ""})) == ["defect"]
    assert list(surprises(Case(ranks=2), {"steps": "", "weights": ""})) == ["weights"]
    assert list(surprises(Case(), {"steps": ""})) == ["steps"]


def trace(first=1, last=STEPS, pid=10):
    steps = [0, *range(first, last + 1)]
    return [
        Report(group, 0, pid + group, step, [2 * step + group], b"") for step in steps for group in (0, 1)
    ]


def result(folder, reports=None, status=0, weight=1.0, tally=1e-6, names=("model-6.pt", "model-30.pt")):
    folder.mkdir()
    for name in names:
        torch.save(
            {"weight": torch.tensor([0, weight]), "tally.weight": torch.full((STEPS, 2), tally)},
            folder / name,
        )
    return Result(folder, [Record(status, reports or trace())])


@pytest.mark.parametrize(
    ("fault", "ours", "expected"),
    [
        ("none", {}, []),
        ("none", {"status": 8}, ["status"]),
        ("none", {"weight": 1.0001}, ["weights"]),
        ("none", {"weight": float("nan")}, ["weights"]),
        ("none", {"tally": 1.1e-6}, ["weights"]),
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
    found = judge(Case(fault=fault), result(tmp_path / "stock"), result(tmp_path / "ours", **ours))
    assert [name for name in found if name != ORACLE] == expected


def logged(home, losses=(), **options):
    """Return a result that also has a curve. ``losses`` replace the stock job's in some steps, and None leaves one out."""
    with SummaryWriter(str(home / "dump/tb/run")) as writer:
        for step, loss in ({6: 2.0, STEPS: 1.0} | dict(losses)).items():
            if loss is not None:
                writer.add_scalar("loss", loss, step)
    return result(home / "output", **options)


@pytest.mark.parametrize("status", [0, 2, 9])
@pytest.mark.parametrize(
    "flaw",
    [{}, {"weight": 1.0001}, {"names": ["model-6.pt"]}, {"losses": {STEPS: 1.01}}, {"losses": {6: None}}],
    ids=["none", "weight", "no final model", "loss", "no point"],
)
def test_status_0_implies_the_stock_jobs_weights_and_curves(tmp_path, monkeypatch, flaw, status):
    """Neither a reservation nor a known defect that lists every check excuses that."""
    excuse = Known("defect", {}, "weights", "diverged", may_fail=(ORACLE, "curves", "files"), status=status)
    monkeypatch.setattr("differential.known.KNOWN", [excuse])
    ours = logged(tmp_path / "ours", **flaw)
    stopped = Record(10, trace(last=0))
    ours = Result(ours.output, [stopped, Record(status, trace(), (("diverged", "it differs"),))])
    case = Case(fault="stop")
    found = surprises(case, judge(case, logged(tmp_path / "stock"), ours))
    assert found.keys() - {"defect"} == ({ORACLE} if flaw and status == 0 else set())


def test_no_known_defect_ends_with_status_0():
    assert all(one.status for one in KNOWN)


@pytest.mark.parametrize(
    ("batch", "fault", "wrong_step", "is_excused"),
    [
        ("elastic", "kill", STEPS, True),
        ("elastic", "kill", 6, False),
        ("elastic", "none", STEPS, False),
        ("constant", "kill", STEPS, False),
    ],
)
@pytest.mark.parametrize("what", ["weights", "curves"])
def test_only_an_elastic_run_may_differ_and_only_after_a_failure(
    tmp_path, what, batch, fault, wrong_step, is_excused
):
    reports = trace(last=8) + trace(first=9, pid=20)
    ours = logged(tmp_path / "ours", {wrong_step: 5.0} if what == "curves" else {}, reports=reports)
    if what == "weights":
        torch.save({"weight": torch.ones(2)}, ours.output / f"model-{wrong_step}.pt")
    found = judge(Case("titan", batch=batch, fault=fault), logged(tmp_path / "stock"), ours)
    assert (ORACLE not in found) == is_excused


def test_a_nan_that_has_not_struck_is_no_success(tmp_path):
    stock = result(tmp_path / "stock")
    assert list(judge(Case(nan=True), stock, stock)) == ["nan"]
    again = Report(0, 0, 10, NAN_STEP, [2 * NAN_STEP + 1], b"")
    reports = sorted([*trace(), again], key=lambda one: one.step)
    assert not judge(Case(nan=True), stock, result(tmp_path / "ours", reports))


def test_short_steps_need_a_reservation_and_a_healthy_group_none(tmp_path):
    stock = result(tmp_path / "stock")

    def verdict_fails(case, *reservations):
        ours = Result(stock.output, [Record(0, trace(), reservations)])
        return "verdict" in judge(case, stock, ours)

    elastic = Case("titan", batch="elastic", fault="kill")
    assert verdict_fails(elastic) and not verdict_fails(elastic, ("short_steps", ""))
    assert verdict_fails(Case(), ("proof_untested", ""))


@pytest.mark.parametrize(
    ("moment", "trains_alone", "doubt", "is_accepted"),
    [
        ("recovery", True, "proof_untested", True),
        ("recovery", False, "proof_untested", False),
        ("recovery", True, "proof_disputed", False),
        ("step", True, "proof_untested", False),
    ],
)
def test_a_returning_group_is_unchecked_only_without_a_witness(
    tmp_path, moment, trains_alone, doubt, is_accepted
):
    stock = result(tmp_path / "stock")
    batch_of_group_0 = Report(1, 0, 11, 9, [18], b"")
    reports = trace() + [batch_of_group_0] * trains_alone
    ours = Result(stock.output, [Record(0, reports, ((doubt, ""),))])
    case = Case(condition="gil_pause", paused="one_rank", moment=moment)
    assert ("verdict" not in judge(case, stock, ours)) == is_accepted


def test_a_fault_that_has_not_happened_is_no_success(tmp_path):
    stock = result(tmp_path / "stock")
    assert list(judge(Case(), stock, dataclasses.replace(stock, unfinished="slow_close"))) == ["recovery"]
