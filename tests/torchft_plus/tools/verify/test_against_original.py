"""Real runs of ``verify`` and of rehearsals, which compare a ported script with its original."""

import json
import os
import sys
from pathlib import Path

import pytest
from support import forks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.usefixtures("own_state_folder")]
LONG = pytest.mark.long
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


@pytest.mark.long
def test_a_rehearsal_names_the_first_step_that_differs(tmp_path):
    status, report = verify(
        tmp_path, *REHEARSE, f"--stock={SCRIPT} stock", SCRIPT, "ported", "drops_a_sample"
    )
    assert (
        status == 7 and "Not stock: step 10 is the first that differs: the batches hold other data" in report
    )
    assert stored_result() == "different"
    log = next(tmp_path.glob("outputs/*/stock/console.log")).read_text()
    assert log.endswith("The stock job has ended.\n") and "Manager" not in log


@LONG
def test_a_rehearsal_finds_no_difference_in_a_right_port(tmp_path):
    traits = ["unseeded", "workers", "bf16"]
    stock = f"torchrun --nproc-per-node 4 {SCRIPT} stock {' '.join(traits)}"
    options = ["--ranks-per-replica=2", "--fault_tolerance.batch=constant", "--fault_tolerance.audit_every=3"]
    status, report = verify(tmp_path, *REHEARSE, *options, "--stock", stock, SCRIPT, "ported", *traits)
    assert status == 0 and SAME in report and report.count("steps 1 to 10") == 4
    assert "Not compared with the stock job's planned steps" in report
    assert stored_result() == "same"


@LONG
def test_a_port_is_not_accepted_as_its_own_original(tmp_path):
    status, report = verify(tmp_path, *REHEARSE, f"--stock={SCRIPT} ported", SCRIPT, "ported")
    assert status == 5 and "it creates a Manager" in report


@LONG
def test_verify_compares_a_port_with_its_original(tmp_path):
    status, report = verify(
        tmp_path, "--steps=50", f"--stock={SCRIPT} stock", SCRIPT, "ported", "shifts_labels"
    )
    assert status == 7 and "step 4 is the first that differs: the loss is" in report
    assert stored_result() == "different"
