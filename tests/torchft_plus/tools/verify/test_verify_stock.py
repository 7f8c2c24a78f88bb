"""How verify judges a run against the stock job. integrations/test_verified_tools.py runs real ones."""

import math
from dataclasses import asdict, replace

import pytest

from torchft_plus.core.process.recorder_notes import TOTAL_STEPS, BatchFingerprint, StepNote
from torchft_plus.tools.verify import stock, training_trace
from torchft_plus.tools.verify.compare import Difference
from torchft_plus.tools.verify.record import Record
from torchft_plus.tools.verify.verdict import Comparison, Evidence, Outcome, VerifyVerdict, with_stock

A, B = BatchFingerprint("a", 1.0, 2.0), BatchFingerprint("b")
STEP = training_trace.JobStep([A, B], 2.0, None, 0.5, [0.1], parameters=8, weight_sum=1.0, weight_norm=3.0)
STOCK = training_trace.TrainingTrace({"accumulation": 4, TOTAL_STEPS: 4}, dict.fromkeys(range(1, 5), STEP))
FILES = ["v0/model.pt", "v0/optimizer_0.pt", "v0/optimizer_1.pt"]
SAME = "the same settings, batches, losses, gradient norms, learning rates, file names, and weights within"


def changed(first, **values):
    return replace(STOCK, steps=STOCK.steps | dict.fromkeys(range(first, 5), replace(STEP, **values)))


def judged(
    ours=STOCK,
    theirs=STOCK,
    files=("v1/model.pt", "v1/optimizer.pt"),
    gap=0.0,
    noise=0.0,
    tensors=1,
    **options,
):
    def weights(size):
        return Comparison([Difference("model.pt", "w", "tensor", "differs", size)], tensors=tensors)

    findings = stock.compare_with_stock(theirs, ours, FILES, files, **options)
    evidence = Evidence(["a", "b"], Record(), Record(), Comparison(), Record(), weights(noise))
    verdict = with_stock(
        VerifyVerdict(Outcome.SAFE, "kills change nothing"), findings, weights(gap), evidence
    )
    assert verdict.equals_stock == verdict.headline.startswith("the stock job has the same")
    return verdict.outcome, verdict.lines()


@pytest.mark.parametrize(
    "case",
    [
        {"gap": 3e-3},
        {"gap": 0.1, "noise": 0.05},
        {"ours": changed(2, loss=2.0001, batches=[A._replace(checksum=1.000001), B])},
        {"ours": changed(2, loss=2.01), "theirs": replace(STOCK, is_coarse=True)},
        {"ours": changed(2, loss=2.1), "tolerance": 0.1},
        {"ours": changed(1, loss=4.0)},
        {"theirs": replace(STOCK, loop_draws=True, data_draws=True)},
    ],
)
def test_equal_training_is_safe(case):
    outcome, lines = judged(**case)
    assert outcome is Outcome.SAFE and f"{SAME} {case.get('gap', 0):.1e}" in lines[-1]


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ({"gap": 0.1}, "model.pt: w differs"),
        ({"ours": replace(STOCK, settings={"accumulation": 8, TOTAL_STEPS: 2})}, "Set accumulation to 4."),
        ({"ours": replace(STOCK, settings={TOTAL_STEPS: 2})}, "the number of steps is 2 instead of 4"),
        ({"ours": replace(STOCK, steps={1: STEP})}, "the last step is 1 instead of 4"),
        ({"files": ["v0/model.pt"]}, "v0/optimizer_0.pt is missing"),
        ({"ours": changed(3, batches=[A, A])}, "step 3 is the first that differs: the batches hold"),
        ({"ours": changed(3, batches=[A]), "theirs": replace(STOCK, data_draws=True)}, "is 1 instead of 2"),
        ({"ours": changed(2, loss=2.01)}, "step 2 is the first that differs: the loss is 2.01 instead of 2"),
        ({"ours": changed(2, loss=3.0), "theirs": replace(STOCK, data_draws=True)}, "the loss is 3"),
        ({"ours": changed(2, loss=math.nan)}, "the loss is nan"),
        (
            {"ours": changed(1, loss=4.0, gradient_norm=1.0)},
            "the loss is 4 instead of 2; the gradient norm is 1",
        ),
        ({"ours": changed(4, rates=[0.05])}, "step 4 is the first that differs: the learning rate is 0.05"),
    ],
)
def test_a_difference_is_named(case, text):
    outcome, lines = judged(**case)
    assert outcome is Outcome.NOT_STOCK and text in "\n".join(lines)


@pytest.mark.parametrize(
    ("case", "reason"),
    [
        ({"theirs": training_trace.TrainingTrace()}, "steps: no forward, backward and optimizer step"),
        ({"ours": changed(3, batches=[A, A]), "theirs": replace(STOCK, data_draws=True)}, "from step 3"),
        ({"ours": changed(1, loss=3.0), "theirs": replace(STOCK, loop_draws=True)}, "a fixed seed"),
        ({"ours": changed(1, loss=3.0, weight_sum=2.0)}, "the initial weights differ"),
        ({"ours": changed(3, is_whole=False)}, "step 3 and later ones"),
        ({"theirs": replace(STOCK, is_stopped=True)}, "weights: it was ended after step 4"),
        ({"theirs": replace(STOCK, steps=dict.fromkeys((1, 2, 3), STEP))}, "weights: it stops early"),
        ({"tensors": 0}, "weights: the two jobs save no tensor under the same name"),
    ],
)
def test_no_run_is_safe_unless_all_steps_and_the_weights_were_compared(case, reason):
    outcome, (*_, verdict) = judged(**case)
    assert outcome is Outcome.INCONCLUSIVE and "the same settings" not in verdict
    assert reason in verdict and "--launch.compare_with_stock=false" in verdict


@pytest.mark.parametrize(
    ("case", "reason", "unclaimed"),
    [
        ({"ours": changed(1, parameters=4)}, "different parts of the gradient", "gradient norms"),
        ({"ours": changed(1, loss=None)}, "no backward has started", "losses"),
        (
            dict.fromkeys(("ours", "theirs"), changed(1, batches=[BatchFingerprint("")])),
            "no tensors",
            "batches",
        ),
        ({"files": ["v0/model.pt"], "is_ported": True}, "writes no such file", "file names"),
    ],
)
def test_what_was_not_compared_is_said_and_never_called_equal(case, reason, unclaimed):
    outcome, (*notes, verdict) = judged(**case)
    assert outcome is Outcome.SAFE and reason in "\n".join(notes) and unclaimed not in verdict


def test_a_step_needs_the_last_note_of_every_rank():
    first = StepNote(1, "first", ranks=2, batches=[B], loss=1.0, gradient_squares=1.0)
    parts = [first, replace(first, gradient_squares=7.0), replace(first, identity="second", batches=[A])]
    notes = [{"step": asdict(part)} for part in parts]
    assert not training_trace.trace_of(notes[:2]).steps[1].is_whole
    assert training_trace.trace_of(notes).steps[1] == training_trace.JobStep([A, B], 2.0, None, 2.0, [])
