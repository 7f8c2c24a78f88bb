"""Without a failure, a script's objects receive the calls that they would in the stock job. See ``transparency/allowed.py``."""

import copy
import functools

import pytest
from contract_rig import ENVIRONMENT, HERE
from transparency import allowed, compare, jobs
from transparency.cases import GROUPS, Case
from transparency.recording import ACCUMULATE, STEPS

pytestmark = pytest.mark.timeout(900)

PLANTED_IN = Case("function", "stream")
IN_CI = [Case("titan", "stream"), PLANTED_IN]
CASES = [
    *IN_CI,
    Case("accelerate", "dispatched"),
    Case("trainer", "stream", workers=1),
    Case("lightning", "stream"),
    Case("fabric", "map"),
]
"""One for each front end. ``python -m transparency`` runs any other."""


def in_own_environment(test):
    """This folder also runs in the frameworks' environment."""
    test.__test__ = ENVIRONMENT == "own"
    return test


def stock_record(shared, case):
    case = case._replace(front_end=case.script)
    return shared(("transparency", case), functools.partial(jobs.stock_record, case))


@pytest.mark.e2e
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(case, id=str(case), marks=() if case in IN_CI else pytest.mark.long)
        for case in CASES
        if case.environment == ENVIRONMENT
    ],
)
@pytest.mark.variants(long=2)
def test_each_rank_has_the_record_of_the_stock_job(case, shared, tmp_path):
    stock = stock_record(shared, case)
    for rank in range(GROUPS * case.ranks):
        assert len(calls_of("model.forward", stock[rank, "main"])) == STEPS * ACCUMULATE
    assert ((0, "worker0") in stock) == bool(case.workers)
    if found := allowed.others(case, stock, jobs.our_record(case, tmp_path)):
        pytest.fail(f"the calls in {tmp_path} differ:\n{compare.describe(found)}", pytrace=False)


MEDDLING_TITAN = """
from transparency import rank, with_titan

def shifted(batch):
    batch.labels.add_(1)
    return batch

def train_step(trainer, batches, stock=with_titan.Trainer.train_step):
    stock(trainer, map(shifted, batches))

with_titan.Trainer.train_step = train_step
rank.main()
"""


@pytest.mark.e2e
@pytest.mark.long
@in_own_environment
def test_what_torchtitans_constant_batch_cannot_follow_is_in_the_verdict(tmp_path):
    (tmp_path / "meddling.py").write_text(MEDDLING_TITAN)
    jobs.our_record(Case("titan", "stream"), tmp_path, tmp_path / "meddling.py", expected=2)
    console = " ".join((tmp_path / "console.txt").read_text().split())
    assert "has changed its batches" in console and "trainer_not_followed" in console


def calls_of(name, calls):
    return [call for call in calls if call["name"] == name]


def changing(name, field, value):
    return lambda calls: calls_of(name, calls)[-1].update({field: value})


def read_everything_first(calls):
    reads = [call for call in calls if call["name"].startswith(("stream.", "collator."))]
    first = calls.index(calls_of("model.forward", calls)[0])
    calls[first:] = sorted(calls[first:], key=lambda call: call not in reads)


PLANTED = {
    "a copy is read": changing("stream.__next__", "identity", "a copy"),
    "another epoch": changing("stream.set_epoch", "arguments", [7]),
    "a lost change": changing("stream.__next__", "stage", "earlier"),
    "the group's size": changing("stream.__iter__", "environment", [0, 1]),
    "a seeded stream": changing("stream.__next__", "generators", {}),
    "a seeded private generator": changing("collator.__call__", "private_generator", 0.5),
    "other weights": changing("model.forward", "weights", 0.0),
    "a batch is collated twice": lambda calls: calls.append(calls_of("collator.__call__", calls)[0]),
    "no set_epoch": lambda calls: calls.remove(calls_of("stream.set_epoch", calls)[-1]),
    "reading far ahead": read_everything_first,
}


@pytest.mark.e2e
@pytest.mark.parametrize("name", PLANTED)
@in_own_environment
def test_the_list_does_not_excuse_a_planted_difference(name, shared):
    stock = stock_record(shared, PLANTED_IN)
    changed = copy.deepcopy(stock)
    assert not compare.differences(stock, changed)
    PLANTED[name](changed[1, "main"])
    assert allowed.others(PLANTED_IN, stock, changed)


def test_the_manual_shows_the_list():
    page = (HERE.parents[1] / "docs/data.md").read_text()
    section = page.split("\n## Differences from the stock job\n")[1].split("\n## ")[0]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    assert rows[2:] == [f"| {entry.what} | {entry.why} |" for entry in allowed.ALLOWED]
