"""The counted work of a step and of a recovery, beside the stock job's.

TorchTitan's model has 51 tensors and the plain loop's 290, so a walk over the model, or a wait for each tensor, breaks a budget.
"""

import json
import statistics

import pytest
from fake_cuda.build import Unavailable

from differential.jobs import SAVE_EVERY
from differential.judge import judge
from differential.play import Player, describe
from differential.traits import Case

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800)]

CALM_STEPS = range(20, 30)
"""The killed group is back by then. The median leaves out the steps with a save or a new epoch."""

STEP = {
    "calls": 4_200,
    "bytes_hashed": 1_000,
    "host_syncs": 4,
    "launches": 0,
    "bytes_to_host": 100,
    "bytes_to_device": 100,
}
"""What a step may do beyond the stock job's."""
RETURN = {
    "calls": 250_000,
    "bytes_hashed": 20e6,
    "host_syncs": 60,
    "launches": 18_000,
    "bytes_to_host": 100_000,
    "bytes_to_device": 17e6,
}
"""What a returning group may do between two batches. Its state has 7.1 MB, and each step that it replays 2.4 MB."""
BUDGETS = {
    "plain": (STEP, RETURN),
    "titan": (
        STEP | {"calls": 0, "host_syncs": 7, "launches": 60},
        RETURN | {"calls": 130_000, "bytes_hashed": 7e6, "launches": 4_500, "bytes_to_device": 7e6},
    ),
}


def processes(folder):
    """Return the rows of each process of a launch."""
    return [
        [json.loads(line) for line in file.read_text().splitlines()] for file in folder.glob("work-*.jsonl")
    ]


def of_a_step(folder, name):
    return statistics.median(
        row[name] for rows in processes(folder) for row in rows if row["step"] in CALM_STEPS
    )


def of_the_return(folder, name):
    """Return the most that the restarted process has done between two batches, where no checkpoint was due."""
    [rows] = (
        rows
        for rows in processes(folder)
        if rows[-1]["step"] > 10 and not any(row["step"] == 2 for row in rows)
    )
    return max(row[name] for row in rows[2:] if row["step"] % SAVE_EVERY != 1)


@pytest.mark.variants(long=1)
@pytest.mark.parametrize(
    ("front_end", "device"),
    [
        pytest.param(front_end, device, marks=pytest.mark.xdist_group(Case(front_end, device=device).queue()))
        for front_end in BUDGETS
        for device in ("cpu", "cuda")
    ],
)
def test_work_stays_within_its_budgets(front_end, device, shared, tmp_path, monkeypatch):
    """The state's digests are off, because their work differs from slice to slice."""
    monkeypatch.setenv("TORCHFT_PLUS_DIGEST_EVERY", "0")
    case = Case(front_end=front_end, device=device, fault="kill", asks_to_resume=front_end == "titan")
    try:
        stock, ours = Player(shared, counts_work=True).play_both(case, tmp_path)
    except Unavailable as error:
        pytest.skip(str(error))
    assert not judge(case, stock, ours), describe(tmp_path / "ours")
    theirs, own = tmp_path / "stock/stock", tmp_path / "ours/first"
    step, recovery = BUDGETS[front_end]
    for name in step.keys() & processes(own)[0][0].keys():
        assert of_a_step(own, name) - of_a_step(theirs, name) <= step[name], name
        assert of_the_return(own, name) <= recovery[name], name
