"""A group that leaves on request loses no checkpoint. With spare hosts, it leaves no step short of a group either."""

import pytest
from contract_probe import Fault, launcher_events
from contract_recipe import SAVE_EVERY, STEPS
from support.event_logs import events_in

KEYS = """
launch.gpus_per_rank = 1
launch.env.CUDA_VISIBLE_DEVICES = "0,1,2,3,4,5,6,7"
launch.spare_hosts = 2
launch.notice_command = ["sh", "-c", "cat notice.$TORCHFT_PLUS_HOST"]
launch.notice_every_s = 0.5
"""
DRAIN, NOTICE = Fault("drain", "step", 2, group=0), Fault("notice", "step", 2, group=1)


def check_moves(job, *faults):
    run = job.launch(*faults, keys=KEYS, moves=len(faults))
    assert run.status == 0 and not run.summary["failures"] and "checkpoints_not_written" not in run.codes, run
    job.assert_right_output()
    assert (run.folder / "exported").exists(), run
    moved = {one["replica_id"] for one in launcher_events(run.folder, "moved")}
    assert moved == {f"replica_{one.group}" for one in faults}, run
    for name in moved:
        events = events_in(run.folder / f"run/events/{name}.0.jsonl")
        commits = [one for one in events if one["kind"] == "commit"]
        assert {one["contributors"] for one in commits} == {2} and commits[-1]["step"] == STEPS, run
        kinds = [one["kind"] for one in events]
        assert kinds.count("start") == 2 and "program" in kinds[kinds.index("start", kinds.index("commit")) :]


@pytest.mark.front_ends("plain", ranks=(1,))
@pytest.mark.in_ci("own")
def test_a_successor_takes_over_from_a_drained_writer(job):
    check_moves(job, DRAIN)


@pytest.mark.feature("A successor takes over after a drain or a notice")
@pytest.mark.long
def test_successors_take_over_from_a_drained_group_and_from_one_with_a_notice(job):
    check_moves(job, DRAIN, NOTICE)


@pytest.mark.long
def test_a_writer_that_leaves_after_a_step_saves_that_steps_checkpoint(job):
    run = job.launch(Fault("terminate", "step", SAVE_EVERY - 1, group=0))
    assert run.status == 0 and "checkpoints_not_written" not in run.codes, run
    events = events_in(run.folder / "run/events/replica_0.0.jsonl")
    first_steps = [next(one["step"] for one in events if one["kind"] == kind) for kind in ("saved", "end")]
    assert first_steps == [SAVE_EVERY, SAVE_EVERY], run
    job.assert_right_output()
