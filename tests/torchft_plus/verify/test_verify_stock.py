"""How verify judges a run against the stock job. integrations/test_verified_tools.py runs real ones."""

from dataclasses import replace

import pytest

from torchft_plus.process.verify_orders import TOTAL_STEPS
from torchft_plus.verify import stock
from torchft_plus.verify.compare import Difference
from torchft_plus.verify.record import Record
from torchft_plus.verify.verdict import Comparison, Evidence, Outcome, Verdict, with_stock

BATCHES = {step: frozenset({f"a{step}", f"b{step}"}) for step in range(1, 5)}
STOCK = stock.Testimony({"accumulation": 4, TOTAL_STEPS: 4}, BATCHES)
FILES = ["v0/model.pt", "v0/optimizer_0.pt", "v0/optimizer_1.pt"]


def judged(ours=STOCK, theirs=STOCK, files=("v1/model.pt", "v1/optimizer.pt"), gap=0.0, noise=0.0):
    def weights(size):
        return Comparison([Difference("model.pt", "w", "tensor", "differs", size)], tensors=1)

    findings = stock.compare_with_stock(theirs, ours, FILES, files)
    evidence = Evidence(["a", "b"], Record(), Record(), Comparison(), Record(), weights(noise))
    verdict = with_stock(Verdict(Outcome.SAFE, "kills change nothing"), findings, weights(gap), evidence)
    return verdict.outcome, "\n".join(verdict.lines())


@pytest.mark.parametrize(
    ("case", "outcome", "text"),
    [
        ({"gap": 3e-3}, Outcome.SAFE, "the same settings, batches and files, and weights within 3.0e-03"),
        ({"gap": 0.1}, Outcome.NOT_STOCK, "model.pt: w differs"),
        ({"gap": 0.1, "noise": 0.05}, Outcome.SAFE, "weights within 1.0e-01"),
        (
            {"ours": replace(STOCK, settings={"accumulation": 8, TOTAL_STEPS: 2})},
            Outcome.NOT_STOCK,
            "Set accumulation to 4.",
        ),
        (
            {"ours": replace(STOCK, batches={1: BATCHES[1]})},
            Outcome.NOT_STOCK,
            "the last step is 1 instead of 4",
        ),
        ({"files": ["v0/model.pt"]}, Outcome.NOT_STOCK, "v0/optimizer_0.pt is missing"),
        (
            {"ours": replace(STOCK, batches=BATCHES | {3: frozenset({"a3"})}), "gap": 0.1},
            Outcome.SAFE,
            "the batches differ from step 3 on",
        ),
        ({"theirs": replace(STOCK, draws_numbers=True), "gap": 0.1}, Outcome.SAFE, "draws random numbers"),
        ({"theirs": stock.Testimony()}, Outcome.SAFE, "never calls the framework's training_step"),
    ],
)
def test_the_verdict_names_what_differs_or_what_was_not_compared(case, outcome, text):
    found, report = judged(**case)
    assert found is outcome and text in report
    assert ("the stock job has the same" in report) == ("weights within" in text)
