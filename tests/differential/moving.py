"""Resumes the stock job and our run from the same checkpoint of the stock job."""

import shutil

from differential import judge
from differential.jobs import SAVE_EVERY, STEPS

STEP = 2 * SAVE_EVERY
"""Within the second epoch."""
_NAMES = {
    "trainer": (f"checkpoint-{STEP}", f"checkpoint-{STEP}"),
    "lightning": (f"step={STEP}.ckpt", "last.ckpt"),
    "titan": (f"step-{STEP}", f"step-{STEP}"),
}
"""The checkpoint, and the name under which the script finds it."""


def compare_resumed(player, case, folder):
    """Return how the two runs differ: see ``judge``."""
    job = case.stock_job()
    whole = player._stock_of(case)
    name, wanted = _NAMES[job.front_end]
    for home in (folder / "stock", folder):
        (home / "output").mkdir(parents=True)
        source = whole.output / name
        (shutil.copytree if source.is_dir() else shutil.copy)(source, home / "output" / wanted)
    stock, ours = player._stock(job, folder / "stock"), player._ours(case, folder)
    assert {one.step for one in stock.batches} == set(range(STEP + 1, STEPS + 1)), (
        "the stock job did not resume"
    )
    return judge.apply((judge.verdict, judge.steps, judge.dumps, judge.others), case, stock, ours)
