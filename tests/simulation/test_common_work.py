"""What all groups do together evicts none of them, and a hang in it is still found (rule M31). The timeouts are the defaults."""

import pytest
from scripted import Scripted
from test_slow_work import evicted, play_to, three_groups

from torchft_plus.core.manager.protocol.topology import TreeShape

pytestmark = pytest.mark.slow


def losses(run: Scripted):
    return [one.name for one in run.events("away")] + evicted(run)


@pytest.mark.parametrize(
    ("activity", "seconds", "changes"),
    [
        ("validating", (20, 25, 40), {}),
        ("validating", (150, 60, 45), {"tree": TreeShape(above=1, fan_out=1)}),
        ("", (20, 25, 40), {}),
        ("", (45, 60, 150), {"early_eviction": "never"}),
    ],
    ids=["declared", "beyond the timeout, in a tree", "undeclared", "undeclared, beyond the timeout"],
)
def test_the_fastest_group_waits_for_the_slower_ones(activity, seconds, changes):
    run = three_groups(watchdog=True, **changes)
    run.work(activity, seconds, after_step=8)
    play_to(run, 11)
    assert len(run.cluster.quorums.by_id) == 1 and not losses(run) and not run.events("fetching")
    assert run.stalls_ms(0, 1000 * max(seconds))


@pytest.mark.parametrize("activity", ["validating", ""])
def test_a_group_that_hangs_in_it_is_left_out_after_four_times_as_long(activity):
    run = three_groups()
    run.work(activity, (20, 20, 1000), after_step=8)
    play_to(run, 11)
    (stall_ms,) = run.stalls_ms(0, 5_000)
    assert losses(run) == ["replica_2"] and 75_000 <= stall_ms <= 92_000


def test_a_hang_after_a_validation_has_the_usual_limit():
    run = three_groups()
    run.work("validating", (20, 20, 20), after_step=8)
    run.hang(2, 1, "forward", after_step=8)
    play_to(run, 11)
    assert losses(run) == ["replica_2"] and not run.stalls_ms(0, 35_000)


def test_a_validation_gives_no_time_to_another_groups_save():
    run = three_groups()
    run.work("validating", (20, 20, 0), after_step=8)
    run.work("saving", (0, 0, 60), after_step=8)
    play_to(run, 11)
    assert losses(run) == ["replica_2"] and not run.stalls_ms(0, 28_000)


def test_a_death_within_a_validation_costs_no_other_group_its_place():
    run = three_groups()
    run.work("validating", (90, 100, 100), after_step=8)
    run.once(2, "busy", lambda: run.at(2_000, lambda: run.group(2).end("killed")))
    play_to(run, 14)
    assert not losses(run) and {one.name for one in run.events("in_sync") if one.fields["step"]} == {
        "replica_2"
    }
