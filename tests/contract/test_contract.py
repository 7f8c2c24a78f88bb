"""What a job promises in every front end. ``contract_rig`` describes how to add a promise or a front end."""

import shutil

import pytest
import torch
from contract_probe import Fault, damage, launcher_events
from contract_recipe import KEEP, SAVE_EVERY, STEPS, plain_torch

NOT_WRITTEN = "checkpoints_not_written"
FRAMEWORKS = ("trainer", "accelerate", "lightning")

# --- without a failure ---


def slow_end(job):
    """The first write after the last step takes longer than the launcher waits for a group that it stops."""
    slow = Fault("sleep", "write", STEPS, seconds=5)
    return job.launch(slow, keys="launch.stop_grace_s = 2", barriers=True)


@pytest.fixture
def undisturbed_run(once):
    return once(slow_end)


@pytest.mark.feature("A slow final save is waited for")
@pytest.mark.in_ci("frameworks")
def test_a_slow_final_save_is_waited_for(undisturbed_run):
    job, run = undisturbed_run
    assert run.status == 0 and NOT_WRITTEN not in run.codes and not run.summary["failures"], run
    job.assert_right_output()
    assert (run.folder / "exported").exists()
    assert not list(job.output.rglob("*.partial"))
    if job.name == "accelerate":
        assert len(list(job.checkpoints()[STEPS].glob("random_states_*"))) == job.ranks
    assert sorted(job.checkpoints())[-KEEP:] == [STEPS - SAVE_EVERY, STEPS]
    assert len(job.checkpoints()) <= KEEP + (
        job.name == "titan"
    )  # TorchTitan does not prune after its last save.


@pytest.mark.in_ci("frameworks")
def test_the_manager_has_the_documented_members(undisturbed_run):
    job, run = undisturbed_run
    rows = run.rows("members")
    assert len(rows) == 2 * job.ranks and {"is_writer", "shutdown"} < set(rows[0]["documented"]), run
    assert [row["missing"] for row in rows] == [[]] * len(rows)


@pytest.mark.front_ends(*FRAMEWORKS)
@pytest.mark.in_ci("frameworks")
def test_barriers_before_and_after_training_cover_the_job(undisturbed_run):
    job, run = undisturbed_run
    found = sorted((row["name"], row["found"]) for row in run.rows("barrier"))
    assert found == [("after", True)] * 2 * job.ranks + [("before", True)] * 2 * job.ranks, run


@pytest.mark.front_ends("trainer", "accelerate", ranks=(2,))
def test_a_save_that_is_local_in_the_framework_may_be_called_on_the_main_process_only(job):
    run = job.launch(saves_on_main_only=True)
    assert run.status == 0 and NOT_WRITTEN not in run.codes, run
    assert sorted(job.checkpoints()) == [STEPS - SAVE_EVERY, STEPS]
    job.assert_right_output()


@pytest.mark.front_ends("lightning", ranks=(1,))
def test_a_save_that_only_another_group_asks_for_is_not_missing(job, monkeypatch):
    # On a busy machine the writer can look slow and lose its micro-batch. It then logs the other group's metric.
    monkeypatch.setenv("TORCHFT_PLUS_BALANCE", "false")
    run = job.launch(own_metric=True)
    assert run.status == 0 and NOT_WRITTEN not in run.codes, run
    assert [path.name for path in job.output.glob("best/*")] == ["own=0.0.ckpt"]
    job.assert_right_output()


@pytest.mark.feature("A second training in one script", refused=True)
def test_a_second_training_in_one_script_is_refused_before_anything_is_trained_twice(job):
    run = job.launch(trainings=2)
    assert run.status == 2 and any("second" in log for log in run.logs.values()), run
    steps = [(row["group"], row["rank"], row["step"]) for row in run.rows("step")]
    assert len(steps) == len(set(steps)), run
    job.assert_right_output()


def test_a_url_as_the_folder_works_or_is_refused(job):
    run = job.launch(url=job.output.as_uri())
    assert not list(job.folder.rglob("file:")), run
    if job.name not in ("trainer", "accelerate", "lightning"):  # ModelCheckpoint misreads file://.
        assert run.status == 0, run
        job.assert_right_output()
    else:
        assert run.status == 2 and run.first_step() is None and "URL" in "".join(run.logs.values()), run


# --- periodic saves ---


def bad_storage(job):
    """A group dies while the only checkpoint is damaged, and a later save finds the disk full."""
    full_disk = Fault("full_disk", "write", STEPS - SAVE_EVERY, rank=None, always=True)
    return job.launch(Fault("damage_newest_and_kill", "step", SAVE_EVERY, group=1), full_disk)


@pytest.fixture
def troubled_run(once):
    return once(bad_storage)


@pytest.mark.feature("Training continues after a failed save")
@pytest.mark.in_ci("own")
def test_training_continues_after_a_failed_save(troubled_run):
    job, run = troubled_run
    assert run.status == 0 and NOT_WRITTEN in run.codes and run.summary["failure_count"] == 1, run
    job.assert_right_output()
    assert STEPS - SAVE_EVERY not in job.checkpoints()


def death_in_a_save(job):
    """The survivor copies the output one step later, before further saves remove that checkpoint."""
    step = 2 * SAVE_EVERY
    return job.launch(Fault("kill", "write", step), Fault("copy_output", "step", step + 1, group=1))


@pytest.fixture
def interrupted_run(once):
    return once(death_in_a_save)


@pytest.mark.feature("A killed group returns")
@pytest.mark.in_ci("own")
def test_a_writer_that_dies_in_a_save_returns_and_the_checkpoint_is_written_or_reported(interrupted_run):
    job, run = interrupted_run
    assert run.status == 0 and run.killed_groups_returned(), run
    assert NOT_WRITTEN in run.codes or 2 * SAVE_EVERY in job.front_end.checkpoints(run.folder / "copy"), run
    job.assert_right_output()


@pytest.mark.feature("Another group takes over a periodic save")
@pytest.mark.front_ends("plain", "titan", *FRAMEWORKS)
@pytest.mark.in_ci("own")
def test_another_group_takes_over_a_periodic_save(interrupted_run):
    job, run = interrupted_run
    assert NOT_WRITTEN not in run.codes, run
    assert sorted(job.front_end.checkpoints(run.folder / "copy")) == [SAVE_EVERY, 2 * SAVE_EVERY], run


@pytest.mark.front_ends("plain", "titan", *FRAMEWORKS)
def test_a_named_checkpoint_that_was_taken_over_is_loaded_and_may_be_pruned_later(job, interrupted_run):
    shutil.copytree(interrupted_run[1].folder / "copy", job.output, symlinks=True)
    run = job.launch(Fault("kill", "step", 4 * SAVE_EVERY, group=1), named=named(job, 2 * SAVE_EVERY))
    assert run.status == 0 and run.first_step() == 2 * SAVE_EVERY + 1, run
    assert run.summary["failure_count"] == 1, run
    job.assert_right_output()


def assert_best(job, run, step):
    saved = job.front_end.best_weights(run, job.output)
    torch.testing.assert_close(saved, dict(plain_torch(steps=step)), rtol=0, atol=1e-5)


def death_in_an_evaluation(job):
    best = 2 * SAVE_EVERY
    return job.launch(Fault("kill", "evaluation", best, group=0), best=best, counter=True)


@pytest.fixture
def evaluating_run(once):
    return once(death_in_an_evaluation)


@pytest.mark.front_ends("trainer", "lightning")
@pytest.mark.in_ci("frameworks")
def test_the_best_checkpoint_outlives_a_writer_that_dies_in_its_evaluation(evaluating_run):
    job, run = evaluating_run
    assert run.status == 0 and NOT_WRITTEN not in run.codes, run
    assert_best(job, run, 2 * SAVE_EVERY)
    assert len(list(job.output.glob("best/*.ckpt"))) == (job.name == "lightning")


@pytest.mark.policy("checkpoints_not_written")
@pytest.mark.long
@pytest.mark.front_ends("trainer", "lightning")
def test_a_checkpoint_that_could_not_be_written_is_not_the_best(job):
    """Lightning compares later steps with the lost one, so it saves none of them."""
    best = 2 * SAVE_EVERY
    run = job.launch(Fault("full_disk", "write", best, rank=None, always=True), best=best)
    assert run.status == 9 and NOT_WRITTEN in run.codes and "is missing" in run.console, run
    assert_best(job, run, best + SAVE_EVERY if job.name == "trainer" else best - SAVE_EVERY)


@pytest.mark.front_ends("plain", "trainer", "accelerate", ranks=(1,))
def test_a_checkpoint_counts_as_written_if_its_writer_dies_while_removing_an_older_one(job):
    run = job.launch(Fault("kill", "prune"))
    assert run.status == 0 and run.killed_groups_returned() and NOT_WRITTEN not in run.codes, run
    job.assert_right_output()


# --- the end ---


@pytest.mark.front_ends(*FRAMEWORKS)
def test_all_groups_stop_early_with_one_scale_and_one_curve_after_the_writer_was_killed(job):
    """The groups agree on the stop in the next step. The dead writer's last row may be lost."""
    killed_at = 2
    last = STEPS - 2
    run = job.launch(Fault("kill", "step", killed_at, group=0), stop_at=last - 1, scaler=True, curve=True)
    assert run.status == 0 and run.killed_groups_returned(), run
    assert max(row["step"] for row in run.rows("step")) == last, run
    assert [row["scale"] for row in run.rows("scale")] == [4 * 2 ** (last // 5)] * 2 * job.ranks, run
    if job.name != "accelerate":
        logged = [step for step in job.front_end.logged_steps(run, job.output) if step != killed_at]
        assert logged == [step for step in range(1, last + 1) if step != killed_at], run
    saved = job.front_end.final_weights(job.output)
    torch.testing.assert_close(saved, dict(plain_torch(steps=last)), rtol=0, atol=1e-5)


@pytest.mark.front_ends("accelerate", ranks=(1,))
def test_a_restarted_group_that_counts_its_own_steps_stops_with_the_others(job):
    steps = STEPS - 2
    run = job.launch(Fault("kill", "step", 3, group=0), own_steps=steps)
    assert run.status == 0 and run.killed_groups_returned(), run
    assert [row["steps"] < steps for row in run.rows("counted") if row["restarted"]] == [True], run
    saved = job.front_end.final_weights(job.output)
    torch.testing.assert_close(saved, dict(plain_torch(steps=steps)), rtol=0, atol=1e-5)


@pytest.mark.in_ci("own")
def test_a_failed_last_save_gives_status_8(job):
    run = job.launch(Fault("full_disk", "write", STEPS, rank=None, always=True))
    assert run.status == 8 and "all promises kept" not in run.verdict, run
    assert run.summary["steps"] == STEPS and STEPS - SAVE_EVERY in job.checkpoints(), run


@pytest.mark.feature("Another group takes over the final save")
@pytest.mark.in_ci("own")
def test_another_group_takes_over_if_the_writer_dies_in_the_final_save(job, tmp_path):
    run = job.launch(Fault("kill", "write", STEPS))
    assert run.status == 0, run
    job.assert_right_output()
    assert STEPS in job.checkpoints() or NOT_WRITTEN in run.codes, run
    for state in tmp_path.rglob("trainer_state.json"):
        assert '"is_world_process_zero": false' not in state.read_text(), state


@pytest.mark.long
@pytest.mark.front_ends("trainer", ranks=(1,))
@pytest.mark.parametrize("is_late", [False, True], ids=["joins the last quorum", "comes too late"])
@pytest.mark.variants(long=1)
def test_a_restarted_writer_does_not_train_again_while_another_group_finishes(job, is_late):
    """The other group works for longer than the Lighthouse waits for it to return, and then saves the model slowly."""
    faults = [
        Fault("kill", "step", STEPS, group=0),
        Fault("await_restart", "step", STEPS, group=1),
        Fault("return_after_training", "train", always=True)
        if is_late
        else Fault("sleep", "step", STEPS, group=1, seconds=3),
        Fault("sleep", "trained", group=1, seconds=8),
        Fault("sleep", "write", STEPS, group=1, seconds=3),
    ]
    keys = "lighthouse.restart_timeout_ms = 3000\nlighthouse.join_timeout_ms = 3000"
    run = job.launch(*faults, keys=keys, save_strategy="no")
    assert run.status == 0 and not run.summary["total_losses"], run
    assert not any(row["restarted"] for row in run.rows("step")), run
    job.assert_right_output()


def test_a_writer_that_dies_in_the_scripts_own_code_is_reported(job):
    run = job.launch(Fault("kill", "own_code"))
    assert run.status != 0 and "may be missing" in run.console, run
    assert not (run.folder / "exported").exists()


def test_a_job_that_resumes_from_its_last_step_writes_its_output(job, undisturbed_run):
    """The writer starts late, and no step makes the other group wait for it."""
    job.start_from(undisturbed_run[0])
    for final in job.output.glob("final*"):
        final.rename(job.folder / final.name)
    run = job.launch(Fault("sleep", "start", group=0, seconds=8))
    assert run.status == 0 and run.first_step() is None and not run.summary["failures"], run
    assert "no_step_taken" in run.codes and (run.folder / "exported").exists(), run
    job.assert_right_output()


# --- resuming ---


@pytest.mark.front_ends("plain", "diloco", "titan", "trainer", "lightning")
@pytest.mark.in_ci("own")
def test_a_job_without_a_usable_quorum_saves_its_last_step_and_asks_for_another_try(job):
    """Neither group may train alone. Both links are dead, because either group may become the suspect, whose restart
    ends its injected fault. The other one keeps the state, so no repair may restart it.
    """
    links = ", ".join(f'{{at_step = {SAVE_EVERY + 1}, dead_link = "replica_{group}"}}' for group in (0, 1))
    keys = (
        "fault_tolerance.min_replica_size = 2\n"
        "fault_tolerance.timeout_ms = 12000\nfault_tolerance.busy_timeout_ms = 12000\n"
        f"chaos = [{links}]"
    )
    run = job.launch(Fault("await_dead_link", "step", SAVE_EVERY + 1, group=0), keys=keys)
    assert run.status == 75, run
    [suspect] = {one["replica_id"] for one in launcher_events(run.folder, "repair")}
    [holder] = {"replica_0", "replica_1"} - {suspect}
    assert suspect in run.summary["reason"], run
    assert run.summary["saved_step"] == run.summary["steps"] > 0, run
    exits = [one for one in launcher_events(run.folder, "exit") if one["replica_id"] == holder]
    assert [(one["status"], one["first"]) for one in exits] == [(75, False)] * job.ranks, run
    assert "can be started again" in run.logs[f"{holder}.0"].splitlines()[-1], run

    resumed = job.launch()
    assert resumed.status == 0 and resumed.first_step() == run.summary["steps"] + 1, resumed
    job.assert_right_output()


def lost_job(job):
    run = job.launch(Fault("kill_job", "step", 3 * SAVE_EVERY + 2))
    assert sorted(job.checkpoints())[-2:] == [2 * SAVE_EVERY, 3 * SAVE_EVERY], run


@pytest.fixture
def lost_run(once, job):
    """Gives ``job`` the output of a job that was lost after its third checkpoint."""
    job.start_from(once(lost_job)[0])


def named(job, step):
    return {"step": step, "path": str(job.checkpoints()[step])}


@pytest.mark.in_ci("own")
def test_a_restarted_group_does_not_need_the_newest_checkpoint(troubled_run):
    _, run = troubled_run
    assert run.status == 0 and run.killed_groups_returned(), run


@pytest.mark.feature("Callbacks' state reaches a restarted group")
@pytest.mark.front_ends("trainer", "lightning")
@pytest.mark.in_ci("frameworks")
def test_the_state_of_a_callback_reaches_a_restarted_group(evaluating_run):
    job, run = evaluating_run
    assert run.killed_groups_returned(), run
    assert [row["steps"] for row in run.rows("counted")] == [STEPS] * 2 * job.ranks, run


@pytest.mark.feature("Resuming skips a damaged checkpoint")
@pytest.mark.in_ci("own")
def test_a_lost_job_falls_back_from_a_damaged_checkpoint(job, lost_run):
    damage(job.checkpoints()[3 * SAVE_EVERY])
    run = job.launch()
    # Lightning has another copy of its newest checkpoint.
    assert run.status == 0 and run.first_step() == (3 if job.name == "lightning" else 2) * SAVE_EVERY + 1, run
    job.assert_right_output()


def assert_failed_to_load(job, run):
    """TorchTitan refuses the checkpoint, and the other scripts fail until their groups are given up. No group hangs."""
    assert run.status == (2 if job.name == "titan" else 1) and run.first_step() is None, run
    assert "launch.deadline_s" not in run.console, run


@pytest.mark.in_ci("own")
def test_a_lost_job_with_only_damaged_checkpoints_does_not_start_over(job, lost_run):
    for checkpoint in {*job.checkpoints().values(), *job.output.rglob("*.ckpt")}:
        damage(checkpoint)
    run = job.launch()
    assert_failed_to_load(job, run)
    assert any(str(job.output) in log for log in run.logs.values()), run


def assert_refused_at_once(run, message):
    assert run.status == 2 and run.first_step() is None and message in run.console, run
    starts = [(row["group"], row["rank"]) for row in run.rows("members")]
    assert len(starts) == len(set(starts)), run


@pytest.mark.front_ends("plain", "diloco", *FRAMEWORKS)
def test_a_checkpoint_of_other_shapes_is_refused_at_once(job, lost_run):
    message = "does not fit this script" if job.name in FRAMEWORKS else "cannot load"
    assert_refused_at_once(job.launch(width=6), message)


@pytest.mark.front_ends("plain", *FRAMEWORKS)
def test_a_checkpoint_of_other_ranks_in_a_group_is_refused_at_once(job, lost_run):
    job.ranks = 3 - job.ranks
    assert_refused_at_once(job.launch(), "was saved by" if job.name == "plain" else "ranks in all")


def test_a_named_checkpoint_is_used_until_the_run_has_saved_a_newer_one(job, lost_run):
    """The earlier run's checkpoint of a later step is still there, until this run overwrites it."""
    newest = 5 * SAVE_EVERY
    total_loss = Fault("kill_group_once", "step", newest + 2, always=True)
    run = job.launch(total_loss, named=named(job, 2 * SAVE_EVERY))
    assert run.status in (0, 4) and run.first_step() == 2 * SAVE_EVERY + 1, run
    assert min(row["step"] for row in run.rows("step") if row["restarted"]) == newest + 1, run
    job.assert_right_output()


def test_a_damaged_named_checkpoint_is_refused(job, lost_run):
    checkpoint = job.checkpoints()[2 * SAVE_EVERY]
    damage(checkpoint)
    run = job.launch(named=named(job, 2 * SAVE_EVERY))
    assert_failed_to_load(job, run)
    assert any(checkpoint.name in log for log in run.logs.values()), run


@pytest.mark.front_ends("plain", "diloco", "titan", *FRAMEWORKS, ranks=(1,))
@pytest.mark.in_ci("own")
def test_a_new_field_of_the_run_record_reaches_a_joiner_and_a_resumed_job(job):
    """The group restarts before the first checkpoint, so the value has to come from its peer."""
    run = job.launch(Fault("kill", "step", 1, group=1), Fault("await_restart", "step", 2, group=0), record=7)
    assert run.status == 0 and run.killed_groups_returned(), run
    assert {row["record"] for row in run.rows("step") if row["restarted"] and row["contributed"]} == {7}, run
    resumed = job.launch(record=None, named=named(job, STEPS - SAVE_EVERY))
    assert resumed.status == 0 and resumed.first_step() == STEPS - SAVE_EVERY + 1, resumed
    assert {row["record"] for row in resumed.rows("step")} == {7}, resumed
