"""What every front end does with a gradient spike (docs/reference/fault-detection.md)."""

import contract_recipe as recipe
import pytest
import torch
from contract_probe import Fault
from support.event_logs import events_in

AFTER = 13
SKIP = 'fault_tolerance.on_spike = "skip"'
long = pytest.mark.long


@pytest.fixture(autouse=True)
def even_shares(monkeypatch, job):
    """On a busy machine, balancing could leave a group without a micro-batch in the step of its spike."""
    if job.has_constant_batch:
        monkeypatch.setenv("TORCHFT_PLUS_BALANCE", "false")


def faulty_host(job):
    return Fault("spike", "step", AFTER, group=1, rank=job.ranks - 1)


def spikes(run):
    """Return the group, the step and the action of each spike event."""
    return [
        (file.name.partition(".")[0], one["step"], one["action"])
        for file in sorted(run.folder.glob("run/events/replica_*.jsonl"))
        for one in events_in(file)
        if one["kind"] == "spike"
    ]


@pytest.mark.feature("Gradient spikes are reported")
@long
def test_by_default_a_spike_is_applied_and_reported(job):
    """It comes in the last step, because these models would not recover from it."""
    run = job.launch(Fault("spike", "step", recipe.STEPS - 1, group=1, rank=job.ranks - 1))
    assert run.status == 0 and spikes(run) == [("replica_1", recipe.STEPS, "applied")], run
    assert set(run.codes) <= {"same_data"}, run  # The rig's ranks have equal batches.
    assert f"replica_1: gradient spike in {'sync' if job.name == 'diloco' else 'step'} 24" in run.console, run
    assert job.name == "diloco" or "up to position" in run.console, run
    with pytest.raises(AssertionError, match="not close"):
        job.assert_right_output()


@pytest.mark.policy("spikes_dropped")
@pytest.mark.feature('`on_spike = "skip"`')
@long
def test_a_faulty_host_does_not_change_the_result(job):
    run = job.launch(faulty_host(job), keys=SKIP)
    action = "recomputed" if job.has_constant_batch else "dropped"
    assert spikes(run) == [("replica_1", AFTER + 1, action)], run
    assert run.status == 0 and ("spikes_dropped" in run.codes) == (action == "dropped"), run
    job.assert_right_output()


@pytest.mark.front_ends("plain", "trainer", "accelerate", "lightning")
@long
def test_a_bad_batch_is_left_out(job):
    """If only the batch is dropped, the step remains, and the other group's batch equals the intact one."""
    run, recomputes = job.launch(keys=SKIP, bad_batch=10), job.has_constant_batch
    action = "skipped" if recomputes else "dropped"
    assert run.status == 0 and [one[1:] for one in spikes(run)] == [(11, action), (23, action)], run
    assert ("steps_skipped" if recomputes else "spikes_dropped") in run.codes, run
    assert "batches_skipped" not in run.codes and not run.summary["failures"], run
    expected = recipe.plain_torch(without=10 if recomputes else None)
    torch.testing.assert_close(job.front_end.final_weights(job.output), dict(expected), rtol=0, atol=1e-5)


@pytest.mark.front_ends("titan")
@long
def test_steps_with_a_spike_in_all_groups_are_left_out(job):
    """All batches are equal, so the run ends where the stock trainer is one checkpoint before its end."""
    steps = range(AFTER, AFTER + recipe.SAVE_EVERY)
    run = job.launch(*(Fault("spike", "step", step, always=True) for step in steps), keys=SKIP)
    assert spikes(run) == [(f"replica_{group}", step + 1, "skipped") for group in (0, 1) for step in steps], (
        run
    )
    assert run.status == 0 and "steps_skipped" in run.codes, run
    expected = job.front_end.expected_weights(job, recipe.STEPS - len(steps))
    torch.testing.assert_close(job.front_end.final_weights(job.output), expected, rtol=0, atol=1e-5)
