"""``torchft-plus save`` in every front end."""

import re
import shutil

from contract_probe import Fault
from contract_recipe import KEEP, SAVE_EVERY, STEPS

ASKED = 2 * SAVE_EVERY


def test_a_requested_save_survives_its_writer_and_changes_nothing(job):
    """A framework's trainer saves one step later. Nobody can take over an autosave, or a save under DiLoCo."""
    step = ASKED + 1 + (job.name in ("trainer", "lightning"))
    faults = [Fault("ask_for_save", "step", ASKED, group=1), Fault("await_save", "step", ASKED + 3, group=1)]
    if job.name not in ("accelerate", "diloco"):
        faults.append(Fault("kill", "write", step, group=0))
    run = job.launch(
        *faults, keys=f'fault_tolerance.autosave = "{job.output}/auto"' * (job.name == "accelerate")
    )
    answer = (run.folder / "save.txt").read_text()
    assert (run.folder / "save.status").read_text() == "0\n", ((run.folder / "save.err").read_text(), run)
    assert re.fullmatch(rf"step (\d+ \(sync )?{step}\)? is saved in {job.output}/.+\n", answer), run
    assert run.status == 0 and "checkpoints_not_written" not in run.codes, run
    job.assert_right_output()
    assert sorted(job.checkpoints())[-KEEP:] == [STEPS - SAVE_EVERY, STEPS]

    shutil.rmtree(job.output)
    (run.folder / "copy").rename(job.output)
    assert {SAVE_EVERY, ASKED} <= job.checkpoints().keys()
    again = job.launch(keys=f'fault_tolerance.autosave = "{job.output}/auto"' * (job.name == "accelerate"))
    assert (again.status, again.first_step()) == (0, step + 1), again
    job.assert_right_output()
