"""A hang is named and repaired, and the output is right."""

import re

import contract_probe
import pytest
from contract_probe import Fault
from contract_recipe import SAVE_EVERY

KEYS = """
fault_tolerance.early_eviction = "always"
fault_tolerance.timeout_ms = 36_000
fault_tolerance.busy_timeout_ms = 36_000
launch.evicted_timeout_s = 5
launch.hang_timeout_s = 150
"""
SLOW_START = [Fault("sleep", "step", step, rank=None, always=True, seconds=0.7) for step in range(1, 7)]
"""The limit is learned from a sample each second."""


def check_hang(job, place, rank):
    do = "hang_in_collective" if place == "collective" else "hang"
    # Any group may be the writer. It needs the remaining steps to return.
    point = (
        {"at": "write", "step": SAVE_EVERY} if place == "save" else {"at": "forward", "step": 7, "group": 1}
    )
    fault = Fault(do, rank=rank, **point)
    # On a busy machine, balancing could leave the group without a forward to hang in.
    even_shares = "fault_tolerance.balance = false" if job.has_constant_batch else ""
    run = job.launch(*SLOW_START, fault, keys=KEYS + even_shares, hangs=place)
    assert run.status == 0 and run.killed_groups_returned(), run
    job.assert_right_output()
    group = run.rows("killed")[0]["group"]
    [hang] = [one for one in run.summary["hangs"] if one["function"] == do]
    named = tuple(hang[name] for name in ("replica_id", "rank", "host", "file"))
    assert named == (f"replica_{group}", rank, f"host_{group}", contract_probe.__file__), run
    assert f"{hang['file']}:{hang['line']} in {do}" in run.console, run
    # The group is evicted once, and joins no quorum until it has been restarted.
    assert len(re.findall(r"quorum \d+: .*(?:has stalled|was evicted)", run.console)) <= 1, run


@pytest.mark.feature("A hang is named and repaired")
@pytest.mark.long
@pytest.mark.front_ends("plain", "diloco", "trainer", "accelerate", "lightning", ranks=(2,))
def test_a_hang_is_named_and_repaired_and_the_output_is_right(job):
    check_hang(job, "forward", 1)


@pytest.mark.feature("A hang is named and repaired")
@pytest.mark.long
@pytest.mark.front_ends("titan", ranks=(2,))
@pytest.mark.parametrize(("place", "rank"), [("collective", 1), ("save", 0)])
@pytest.mark.variants(long=1)
def test_a_hang_of_torchtitan_is_named_and_repaired(job, place, rank):
    check_hang(job, place, rank)
