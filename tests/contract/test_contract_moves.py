"""A group that leaves on request loses no checkpoint. With spare hosts, it leaves no step short of a group either."""

from itertools import pairwise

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


def check_no_step_lacked_a_group(run):
    """Only the speeds may leave a group without a micro-batch, as they do by chance on a busy machine."""
    events = [
        one for file in (run.folder / "run/events").rglob("replica_*.0.jsonl") for one in events_in(file)
    ]
    assert not [one for one in events if one["kind"] in ("top_up", "refused", "skip")], run
    quorums = [one["members"] for one in events if one["kind"] == "quorum" and one["base_step"] < STEPS]
    assert quorums and all({"replica_0", "replica_1"} <= set(members) for members in quorums), run
    commits = [one for one in events if one["kind"] == "commit"]
    assert len({one.get("micro_batches") for one in commits}) == 1, run
    contributors = {0: 2} | {one["step"]: one["contributors"] for one in commits}
    assert sorted(contributors) == list(range(STEPS + 1)), run
    drops = {step for step, after in pairwise(range(STEPS + 1)) if contributors[after] < contributors[step]}
    assert drops <= {one["step"] for one in events if one["kind"] == "shards_moved"}, run
    return contributors


def check_moves(job, *faults, others=()):
    """Launch with ``faults``, each of which moves a group, and with ``others``. Return each step's contributors."""
    run = job.launch(*faults, *others, keys=KEYS, moves=len(faults))
    assert run.status == 0 and not run.summary["failures"] and "checkpoints_not_written" not in run.codes, run
    job.assert_right_output()
    assert (run.folder / "exported").exists(), run
    moved = {one["replica_id"] for one in launcher_events(run.folder, "moved")}
    assert moved == {f"replica_{one.group}" for one in faults}, run
    for name in moved:
        events = events_in(run.folder / f"run/events/{name}.0.jsonl")
        assert [one["step"] for one in events if one["kind"] == "commit"][-1] == STEPS, run
        kinds = [one["kind"] for one in events]
        assert kinds.count("start") == 2 and "program" in kinds[kinds.index("start", kinds.index("commit")) :]
    return check_no_step_lacked_a_group(run)


@pytest.mark.front_ends("plain", ranks=(1,))
@pytest.mark.in_ci("own")
def test_a_successor_takes_over_from_a_drained_writer(job):
    check_moves(job, DRAIN)


@pytest.mark.front_ends("plain", ranks=(1,))
@pytest.mark.long
@pytest.mark.parametrize("slow_group", [0, 1])
def test_a_successor_takes_over_although_a_slow_group_stands_by(job, slow_group):
    slowness = Fault("sleep", "batch", group=slow_group, always=True, seconds=0.5)
    assert 1 in check_moves(job, DRAIN, others=[slowness]).values()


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
