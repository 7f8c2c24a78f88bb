"""Real runs of ``verify`` and of rehearsals, which compare a ported script with its original."""

import json
import os
import sys
from pathlib import Path

import pytest
from support import forks

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("own_state_folder"),
]
ROOT = Path(__file__).parents[4]
SCRIPT = Path(__file__).with_name("two_jobs.py")
REHEARSE = ("--rehearse", "--autosave=saves")
SAME = "stock job has the same batches, losses, gradient norms, learning rates"


def verify(folder, *words):
    launcher = forks.LAUNCHER if "--rehearse" in words else str(SCRIPT.with_name("forked_verify.py"))
    done = forks.run(
        [sys.executable, launcher, "verify", "--replicas=2", *map(str, words)],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=860,
    )
    print(done.stdout, done.stderr)
    return done.returncode, done.stdout


def stored_result():
    (path,) = Path(os.environ["XDG_STATE_HOME"]).glob("torchft_plus/comparisons/*.json")
    result = json.loads(path.read_text())
    assert SCRIPT.name in result["rank_parts"]
    return result["finding"]


def test_a_rehearsal_finds_no_difference_in_a_right_port(tmp_path):
    traits = ["unseeded", "workers", "bf16"]
    stock = f"torchrun --nproc-per-node 4 {SCRIPT} stock {' '.join(traits)}"
    options = ["--ranks-per-replica=2", "--fault_tolerance.audit_every=3"]
    status, report = verify(tmp_path, *REHEARSE, *options, "--stock", stock, SCRIPT, "ported", *traits)
    assert status == 0 and SAME in report and report.count("steps 1 to 10") == 4
    assert "Not compared with the stock job's planned steps" in report
    assert stored_result() == "same"


DIFFERENCES = {
    "rehearsal": (
        REHEARSE,
        "drops_a_sample",
        "Not stock: step 10 is the first that differs: the batches hold other data",
    ),
    "verify": (["--steps=50"], "shifts_labels", "step 4 is the first that differs: the loss is"),
}


@pytest.mark.variants(long=1)
@pytest.mark.parametrize(("options", "flaw", "text"), DIFFERENCES.values(), ids=DIFFERENCES)
def test_the_first_step_that_differs_is_named(tmp_path, options, flaw, text):
    status, report = verify(tmp_path, *options, f"--stock={SCRIPT} stock", SCRIPT, "ported", flaw)
    assert status == 7 and text in report
    assert stored_result() == "different"
    if "--rehearse" in options:
        log = next(tmp_path.glob("outputs/*/stock/console.log")).read_text()
        assert log.endswith("The stock job has ended.\n") and "Manager" not in log


def test_a_port_is_not_accepted_as_its_own_original(tmp_path):
    status, report = verify(tmp_path, *REHEARSE, f"--stock={SCRIPT} ported", SCRIPT, "ported")
    assert status == 5 and "it creates a Manager" in report
