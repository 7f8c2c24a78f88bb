"""Schedules that random faults reach too rarely. Each passes, and fails with the planted bug that names it."""

from __future__ import annotations

import pytest
from scripted import SHORT, Scripted
from simulator.doubles.collective import Collective
from simulator.faults import Faults
from simulator.network import LIGHTHOUSE_ADDRESS

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.control.mesh import Mesh
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.pb import peer_pb2 as pb

CONSTANT = pb.BatchPolicy(shards=2, top_up=True)
STEPS = {"compute_ms": (350, 350)}
"""With the default timeouts, these are the steps for which the documentation states its figures."""


def a_second_boundary_report_crosses_the_answer(m: pytest.MonkeyPatch) -> None:
    """A joiner reports that its state has arrived, just as its leader releases it to take a step without the state."""
    report, send, held, crossed = LeaderControlThread._on_report, LeaderControlThread._send_commands, [], []

    def on_report(self: LeaderControlThread, rank: int, frame: pb.RankFrame) -> None:
        if frame.boundary.fetched and not crossed:
            held.append(frame)
        else:
            report(self, rank, frame)

    def send_commands(self: LeaderControlThread, commands: list[pb.Command]) -> None:
        send(self, commands)
        if commands[0].HasField("boundary") and held:
            crossed.append(held.pop())
            self._call(report, self, 0, crossed[0])

    m.setattr(LeaderControlThread, "_on_report", on_report)
    m.setattr(LeaderControlThread, "_send_commands", send_commands)
    changes = {"window": 4, "compute_ms": (100, 100), "transfer_ms": (100, 100), "chaos_ms": 2_000}
    run = Scripted(timeouts=SHORT, equal_start=False, **changes)
    run.run()
    assert crossed and not run.events("fault") and not run.events("replay_rejected")


def groups_without_a_seed_start_an_elastic_batch(m: pytest.MonkeyPatch, ranks: int = 1) -> None:
    """The Lighthouse is not told how many to expect, and the download takes many steps' time (F111)."""
    slow = {"transfer_ms": (300, 500), "compute_ms": (40, 50), "chaos_ms": 1_000}
    run = Scripted(3, ranks=ranks, expected_replicas=None, announces_groups=True, equal_start=False, **slow)
    run.run()
    first = [one for one in run.events("commit") if one.fields["step"] == 1]
    assert [one.fields["contributors"] for one in first] == [3, 3, 3]
    assert first[0].at_ms < run.world.settings.lighthouse.join_timeout_ms


def a_script_waits_for_the_joiner_that_needs_its_state(m: pytest.MonkeyPatch) -> None:
    """A standby takes over in the middle of the holder's step, and needs the base before it can post anything."""
    run = Scripted(timeouts=SHORT, operations=8, standbys=True, compute_ms=(200, 200), chaos_ms=5_000)
    run.once(0, "commit", lambda: run.at(50, lambda: run.group(1).end("killed")), step=8)
    run.run()
    assert run.world.hits["a standby takes over"] and not run.world.hits["a fetch fails"]
    assert not [one for one in run.events("fault") if "timed out" in one.fields["reason"]]


def the_end_of_a_chain_commits_and_dies_before_its_yes_arrives(m: pytest.MonkeyPatch) -> None:
    """The middle relay fences before it has sent its own vote to the root (F41)."""
    send = Mesh.send
    m.setattr(Mesh, "send", lambda self, frame: (self.rank, frame.vote.step) == (2, 5) or send(self, frame))
    run = Scripted(3, timeouts=SHORT, tree=TreeShape(2, 1), delay_ms=(2, 2), chaos_ms=1_500)
    run.once(2, "commit", lambda: run.group(2).end("killed"), step=5)
    run.run()
    assert len({one.fields["quorum_id"] for one in run.events("commit") if one.fields["step"] == 5}) == 1


def the_lighthouse_is_unreachable_for_longer_than_the_outage_limit(m: pytest.MonkeyPatch) -> None:
    """Training continues up to the limit, stops there, and resumes when the Lighthouse answers again (M8)."""
    run = Scripted(timeouts=Timeouts(1_000, 2_000, 400), compute_ms=(50, 50), chaos_ms=5_000)
    pairs = [(f"host_replica_{index}", LIGHTHOUSE_ADDRESS) for index in range(2)]
    run.at(1_000, lambda: run.cluster.network.cut_off([*pairs, *[(b, a) for a, b in pairs]]))
    run.run()
    assert 2_500 < max(one.at_ms for one in run.events("commit") if one.at_ms < 5_000) <= 3_000


def an_older_quorum_is_reported_first_after_a_lost_store(m: pytest.MonkeyPatch) -> None:
    """Group 0 knows only its quorum with group 1, which has died. Group 2 is ahead, and connects last (R2)."""
    run = Scripted(3, timeouts=SHORT, compute_ms=(50, 50), chaos_ms=6_000)
    network = run.cluster.network

    def links(index: int) -> list[tuple[str, str]]:
        own = f"host_replica_{index}"
        others = {LIGHTHOUSE_ADDRESS, *(f"host_replica_{other}" for other in range(3))} - {own}
        return [pair for other in sorted(others) for pair in ((own, other), (other, own))]

    def kill_group_1() -> None:
        killed = run.group(1).process
        run.group(1).end("killed")
        run.once(2, "commit", lose_store, contributors=1)
        run.once(0, "lighthouse connected", lambda: run.launcher.report_exit(killed))
        run.once(0, "lighthouse connected", lambda: run.at(100, network.heal))

    def lose_store() -> None:
        network.cut_off(links(2))
        Faults(run.cluster, run.launcher)._lighthouse_disk(run.group(2))
        network.heal([pair for pair in links(0) if pair not in links(2)])

    run.once(0, "commit", lambda: run.group(2).end("killed"), contributors=3)
    run.once(0, "commit", lambda: network.cut_off(links(0)), contributors=2)
    run.at(3_000, kill_group_1)
    assert run.run().total_losses == 0 and len(run.events("lighthouse connected", 0)) == 2


def a_joiner_hangs_in_its_replay(m: pytest.MonkeyPatch) -> None:
    """The group must end itself, so that it is restarted long before ``busy_timeout_ms`` (M16)."""
    m.setattr("simulator.doubles.replica.HANG_SHARE", 1.0)
    changes = {"transfer_ms": (300, 300), "compute_ms": (50, 50), "chaos_ms": 2_000}
    run = Scripted(timeouts=SHORT, equal_start=False, wrong_replay_chance=1.0, **changes)
    assert run.run().incarnations > 2 and run.world.hits["a replay hangs"]


def another_rank_moves_after_the_eviction(m: pytest.MonkeyPatch) -> None:
    """Rank 1 hangs in its optimizer. Rank 0 is slow at the same time, and continues after the eviction (F67)."""
    run = Scripted(timeouts=SHORT, ranks=2, compute_ms=(50, 50))
    run.hang(1, 1, "optimizer", after_step=5)
    run.once(1, "lighthouse lost", lambda: run.at(500, run.trainer(1, 0).runtime.touch))
    run.play(4_000)
    assert len(run.events("lighthouse lost")) == 1 and not run.events("lighthouse resumed")
    assert not run.events("resumed", 1) and len(run.stalls_ms(0, 500)) == 1


def the_lighthouse_restarts_after_an_eviction(m: pytest.MonkeyPatch) -> None:
    """The hung group connects to the new Lighthouse, and must not stall the other one again (F71)."""
    run = Scripted(timeouts=SHORT, ranks=2, compute_ms=(50, 50))
    run.hang(1, 1, "loader", after_step=5)
    run.once(1, "lighthouse lost", lambda: run.at(300, lambda: run.launcher.lighthouse.die("crashed")))
    run.play(6_000)
    assert len(run.events("lighthouse connected", 1)) == 2 and len(run.stalls_ms(0, 700)) == 1


def a_rank_blocks_before_it_has_posted(m: pytest.MonkeyPatch) -> None:
    run = Scripted(timeouts=SHORT, compute_ms=(50, 50))
    run.hang(1, 0, "device", after_step=5)
    run.play(4_000)
    assert [(one.name, one.fields["stalled"]) for one in run.events("lighthouse lost")] == [
        ("replica_1", True)
    ]
    assert [one.fields["ranks"] for one in run.events("overdue", 1)] == [[0]]


def _leaves_while_hung(rank: int) -> None:
    run = Scripted(timeouts=SHORT, ranks=rank + 1, busy_timeout_ms=3_000, compute_ms=(50, 50), chaos_ms=2_500)
    run.hang(1, rank, "optimizer" if rank else "loader", after_step=5)
    leave = pb.RankFrame(leave_wanted=pb.RankLeaveWanted())
    run.once(1, "lighthouse lost", lambda: run.trainer(1).runtime.control_thread.report(leave))
    if rank:  # The leader's process exits after it has left, as one that is not blocked in a collective does.
        run.once(1, "left", lambda: run.at(100, lambda: run.group(1).exit(run.group(1).lives[0], "left", 0)))
    assert run.run().incarnations == 3 and run.events("left", 1)


def a_hung_leader_is_asked_to_leave(m: pytest.MonkeyPatch) -> None:
    """The Lighthouse closes the stream of a group that has left. The group must still exit, to be replaced (M9)."""
    _leaves_while_hung(0)


def a_group_with_a_hung_rank_is_asked_to_leave(m: pytest.MonkeyPatch) -> None:
    _leaves_while_hung(1)


def a_pause_recurs_in_one_group(m: pytest.MonkeyPatch) -> None:
    """The first pause of 20 s is taken for a hang. It ends by itself, so the second is waited for (F69)."""
    pauses = tuple(("replica_1", step, step, 20 / 0.35) for step in (8, 40))
    run = Scripted(batch=CONSTANT, slowdowns=pauses, **STEPS)
    run.play(120_000, lambda: run.cluster.quorums.lineage.last_step > 42)
    assert len(run.events("lighthouse lost")) == len(run.events("lighthouse resumed")) == 1
    assert len(run.launcher.all) == 2 and run.events("commit", 1)[-1].fields["contributed"]
    first, second = run.stalls_ms(0, 2_000)
    assert first < 15_000 and second >= 20_000


def a_group_hangs_in_a_run_with_an_elastic_batch(m: pytest.MonkeyPatch) -> None:
    """The hang is reported at the learned limit. An eviction would change the result, so it waits for ``timeout_ms``."""
    run = Scripted(ranks=2, **STEPS)
    run.hang(1, 1, "loader", after_step=8)
    run.play(70_000)
    (stall_ms,), (overdue,) = run.stalls_ms(0, 2_000), run.events("overdue", 1)
    assert 60_000 <= stall_ms <= 63_000 and overdue.at_ms < 18_000 and overdue.fields["ranks"] == [1]


def all_groups_hang(m: pytest.MonkeyPatch) -> None:
    """No group waits for another, so only their reports tell the watchdog to restart the run (F68)."""
    run = Scripted(
        timeouts=SHORT,
        watchdog=True,
        hang_timeout_ms=3_000,
        disk="shared",
        restart_timeout_ms=500,
        chaos_ms=2_000,
    )
    for index in range(2):
        run.hang(index, 0, "loader", after_step=8)
    assert run.run().total_losses == 1 and run.world.hits["the watchdog kills at its long limit"] == 2


def _freeze(run: Scripted, index: int, rank: int, duration_ms: int) -> None:
    life = run.group(index).lives[rank]
    life.pause()
    run.at(duration_ms, life.wake)


def the_groups_wake_one_after_another(m: pytest.MonkeyPatch) -> None:
    """A leader and a rank of the other group pause, so a quorum may form in between (F93)."""
    run = Scripted(ranks=2, **STEPS)
    run.world.calm = True  # Otherwise some gradients are not finite.
    run.at(2_000, lambda: (_freeze(run, 0, 0, 12_000), _freeze(run, 1, 1, 10_000)))
    run.play(18_000)
    assert run.events("commit")[-1].at_ms > 17_000
    assert {one.fields["contributors"] for one in run.events("commit")} == {2}


def all_pause_while_one_waits_for_another(m: pytest.MonkeyPatch) -> None:
    run = Scripted(slowdowns=(("replica_1", 1, 1, 10.0),), **STEPS)
    run.at(2_000, lambda: (_freeze(run, 0, 0, 70_000), _freeze(run, 1, 0, 70_500)))
    run.play(75_000)
    assert run.events("commit") and not run.events("fault")


def one_group_validates_twice_as_long(m: pytest.MonkeyPatch) -> None:
    """F103."""
    run = Scripted(batch=CONSTANT, **STEPS)
    run.work("validating", (10, 20), after_step=4)
    run.play(25_000)
    assert run.stalls_ms(0, 20_000) and not run.events("away")


def a_group_returns_within_a_validation(m: pytest.MonkeyPatch) -> None:
    """F104."""
    run = Scripted(batch=CONSTANT, **STEPS)
    run.once(1, "commit", lambda: run.group(1).end("killed"), step=4)

    def validate() -> None:
        run.trainer(0).activity = "validating"
        run.trainer(0).busy_ms = 70_000

    run.once(1, "in_sync", validate)
    run.play(80_000)
    assert run.stalls_ms(0, 70_000) and not run.events("away") and not run.events("fault")[1:]


def one_rank_finds_a_difference(m: pytest.MonkeyPatch) -> None:
    """All groups halt, although the others leave before the reduction of one has ended (rule M34)."""
    m.setattr(Collective, "_delay_ms", lambda self, seat: 200 if seat.life.host == "host_replica_0" else 1)
    for tree in (DEFAULT_SHAPE, TreeShape(2, 1)):
        run = Scripted(4, ranks=2, tree=tree, **STEPS)
        run.world.calm = True
        run.launcher.restarts_groups = False
        halt = pb.Halt(code="same_data", reason="a difference")
        run.once(2, "commit", lambda run=run, halt=halt: setattr(run.trainer(2, 1), "halt", halt), step=3)
        run.play(5_000)
        assert len(run.events("gave_up")) == 4
        assert run.cluster.checkpoints["shared"][0].step == run.cluster.quorums.lineage.last_step == 3
