"""Kills the whole job at a file operation of a periodic save.

``save_sweep.py`` tries every operation against the saving code alone, and this checks its wiring in a whole job.
The test draws one operation from the run's seed, or up to N with ``SWEEP_SAMPLE=N``. A failure names its operation.
"""

import os
import random

import pytest
from contract_probe import Fault
from contract_recipe import KEEP, SAVE_EVERY, STEPS
from contract_rig import Job
from support.seeding import FIRST_SEED

PERIODIC = (KEEP + 1) * SAVE_EVERY
"""The first save that prunes."""


def undisturbed(job):
    run = job.launch()
    assert run.status == 0, run
    return run


def kill_job(job, fault):
    assert job.launch(fault).status != 0
    run = job.launch()
    assert run.status == 0, run
    assert (run.first_step() or STEPS + 1) > fault.step - SAVE_EVERY, (
        run
    )  # The previous checkpoint has survived.
    job.assert_right_output()
    return f"resumed after step {(run.first_step() or STEPS + 1) - 1}"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_death_at_any_file_operation_leaves_the_right_output(layout, once, shared, tmp_path):
    rows = [row for row in once(undisturbed)[1].rows("operation") if row["step"] == PERIODIC]
    operations = [
        (rank, index, row)
        for rank in range(layout[1])
        for index, row in enumerate(row for row in rows if row["rank"] == rank)
    ]
    assert len(operations) >= 3
    failures = []
    count = min(len(operations), int(os.environ.get("SWEEP_SAMPLE", "1")))
    for rank, index, row in random.Random(f"{FIRST_SEED} {layout}").sample(operations, count):
        place = f"rank {rank}, operation {index} of {len(operations)}: {row['name']} {row['path'].partition('/output/')[2]}"
        try:
            job = Job(*layout, tmp_path / f"{rank}-{index}", shared)
            print(
                place,
                "->",
                kill_job(job, Fault("kill_job", "operation", PERIODIC, index, rank=rank)),
                flush=True,
            )
        except AssertionError as error:
            print(place, "-> FAILED", flush=True)
            failures.append(f"{place}\n{error}")
    assert not failures, "\n\n".join(failures)
