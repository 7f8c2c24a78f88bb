"""Real runs of ``verify`` and of rehearsals, which compare a ported script with its original."""

import os
import sys
from pathlib import Path

import forks
import pytest

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
LONG = pytest.mark.long
ROOT = Path(__file__).parents[3]
SCRIPT = Path(__file__).with_name("two_jobs.py")
REHEARSE = ("--rehearse", "--autosave=saves")
SAME = "stock job has the same batches, losses, gradient norms, learning rates"


def verify(folder, *words):
    launcher = forks.LAUNCHER if "--rehearse" in words else str(SCRIPT.parents[1] / "forked_verify.py")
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


def test_a_rehearsal_names_the_first_step_that_differs(tmp_path):
    status, report = verify(
        tmp_path, *REHEARSE, f"--stock={SCRIPT} stock", SCRIPT, "ported", "drops_a_sample"
    )
    assert (
        status == 7 and "Not stock: step 10 is the first that differs: the batches hold other data" in report
    )


@LONG
def test_a_rehearsal_finds_no_difference_in_a_right_port(tmp_path):
    traits = ["unseeded", "workers", "bf16"]
    stock = f"torchrun --nproc-per-node 4 {SCRIPT} stock {' '.join(traits)}"
    options = ["--ranks-per-replica=2", "--fault_tolerance.batch=constant", "--fault_tolerance.audit_every=3"]
    status, report = verify(tmp_path, *REHEARSE, *options, "--stock", stock, SCRIPT, "ported", *traits)
    assert status == 0 and SAME in report and report.count("steps 1 to 10") == 4
    assert "Not compared with the stock job's planned steps" in report


@LONG
def test_a_port_is_not_accepted_as_its_own_original(tmp_path):
    status, report = verify(tmp_path, *REHEARSE, f"--stock={SCRIPT} ported", SCRIPT, "ported")
    assert status == 5 and "it creates a Manager" in report


@LONG
@pytest.mark.parametrize(
    ("trait", "steps", "status", "text"),
    [
        pytest.param("short", 0, 0, f"Safe: the {SAME}, file names, and weights within", id="whole"),
        pytest.param("shifts_labels", 50, 7, "step 4 is the first that differs: the loss is", id="wrong"),
    ],
)
def test_verify_compares_a_port_with_its_original(trait, steps, status, text, tmp_path):
    stock = f"--stock={SCRIPT} stock {'short' * (trait == 'short')}"
    found, report = verify(tmp_path, f"--steps={steps}", stock, SCRIPT, "ported", trait)
    assert found == status and text in report


LOOP = """
torch.distributed.init_process_group("gloo")
replicated = nn.parallel.DistributedDataParallel(model)
batches = iter(DataLoader(data, 32, sampler=torch.utils.data.DistributedSampler(data)))
while True:
    optimizer.zero_grad()
    step()
"""
ORIGINAL = """
model, data, scaler = make_model(), Spirals(0, SAMPLES), torch.amp.GradScaler("cpu")
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
scheduler = make_scheduler(optimizer)
def step():
    for _ in range(ACCUMULATE):
        points, labels = next(batches)
        with torch.autocast("cpu", dtype=torch.bfloat16):
            loss = cross_entropy(replicated(points), labels)
        scaler.scale(loss / ACCUMULATE).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    scheduler.step()
"""


@LONG
def test_a_rehearsal_finds_no_difference_in_the_training_example(tmp_path):
    path = ROOT / "docs/examples/train.py"
    definitions = path.read_text().partition("def main")[0]
    (tmp_path / "original.py").write_text(definitions + ORIGINAL + LOOP)
    status, report = verify(tmp_path, *REHEARSE, "--stock=original.py", path)
    assert status in (0, 5) and SAME in report  # The example may end before the last stage.
