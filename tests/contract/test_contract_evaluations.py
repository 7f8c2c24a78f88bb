"""A job that gets a signal within a long evaluation saves at once, and the resumed job ends as an undisturbed one."""

import pytest
import torch
from contract_probe import Fault
from contract_recipe import EPOCHS, SAVE_EVERY, STEPS, plain_torch

BATCHES = 20
EPOCH = STEPS // EPOCHS


def slow_evaluation(step):
    return Fault("sleep", "evaluation batch", step, rank=None, always=True, seconds=1)


def interrupt_and_resume(job, step, *faults, **options):
    """Return both runs. They have the same command, as an autosave requires. The second one gets ``faults``."""
    options["evaluation_batches"] = BATCHES
    first = job.launch(
        Fault("terminate_job", "evaluation batch", step, index=1), slow_evaluation(step), **options
    )
    assert not first.summary["failures"] and first.summary["steps"] == step, first
    first.folder = first.folder.rename(job.folder / "interrupted")
    job._launches = 0
    second = job.launch(*faults, **options)
    assert second.status == 0 and "checkpoints_not_written" not in second.codes, second
    return first, second


def steps_of(run, kind):
    return [row["step"] for row in run.rows(kind) if (row["group"], row["rank"]) == (0, 0)]


def assert_evaluated_once(first, second, step):
    assert steps_of(first, "evaluated") == list(range(SAVE_EVERY, step, SAVE_EVERY)), first
    assert steps_of(second, "evaluated") == list(range(step, STEPS + 1, SAVE_EVERY)), second
    assert steps_of(first, "epoch ended") + steps_of(second, "epoch ended") == [EPOCH, STEPS], second


def assert_best(job, run, step):
    saved = job.front_end.best_weights(run, job.output)
    torch.testing.assert_close(saved, dict(plain_torch(steps=step)), rtol=0, atol=1e-5)


@pytest.mark.front_ends("trainer", "lightning")
@pytest.mark.parametrize(("step", "has_autosave"), [(EPOCH, True), (STEPS, False)])
@pytest.mark.variants(long=1)
def test_an_interrupted_evaluation_is_repeated(job, step, has_autosave):
    """That evaluation has the best score, and a scheduler follows the scores."""
    keys = f'fault_tolerance.autosave = "{job.folder}/autosave"' * has_autosave
    first, second = interrupt_and_resume(job, step, best=step, keys=keys)
    assert_evaluated_once(first, second, step)
    assert_best(job, second, step)
    assert second.first_step() == (step + 1 if step < STEPS else None), second
    scheduler_steps = STEPS // SAVE_EVERY if job.name == "trainer" else EPOCHS
    assert {row["steps"] for row in second.rows("scheduler")} == {scheduler_steps}, second
    if job.name == "lightning":
        job.assert_right_output()


@pytest.mark.front_ends("trainer")
def test_a_late_group_does_not_repeat_an_evaluation_that_the_writer_saves_during_its_load(job):
    _, second = interrupt_and_resume(
        job,
        STEPS,
        Fault("await_evaluation", "script", group=1),
        Fault("await_reader", "evaluation", group=0),
        Fault("read_after_training", "load", group=1),
        best=STEPS,
    )
    assert {(row["group"], row["steps"]) for row in second.rows("scheduler")} == {
        (group, STEPS // SAVE_EVERY) for group in (0, 1)
    }, second
    assert {row["step"] for row in second.rows("best")} == {STEPS}, second
    assert_best(job, second, STEPS)


@pytest.mark.long
@pytest.mark.front_ends("lightning", ranks=(1,))
def test_an_interrupted_evaluation_is_repeated_under_manual_optimization(job):
    commit = EPOCH + 1  # The groups take one step to join.
    first, second = interrupt_and_resume(job, commit, best=commit, manual=True)
    assert_evaluated_once(first, second, EPOCH)
    job.assert_right_output()


@pytest.mark.long
@pytest.mark.front_ends("trainer", "lightning", ranks=(2,))
def test_a_signal_to_one_rank_interrupts_the_evaluation_of_its_group(job):
    step = 2 * SAVE_EVERY
    signal = Fault("terminate", "evaluation batch", step, index=1, group=0, rank=1)
    run = job.launch(signal, slow_evaluation(step), best=step, evaluation_batches=BATCHES)
    assert run.status == 0 and "checkpoints_not_written" not in run.codes, run
    assert "asked to leave" in (run.folder / "run/events/replica_0.0.jsonl").read_text(), run
    assert_best(job, run, step)


@pytest.mark.long
@pytest.mark.front_ends("titan")
def test_torchtitan_saves_within_a_validation(job):
    _, second = interrupt_and_resume(job, 14)
    assert second.first_step() == 15, second
    job.assert_right_output()
