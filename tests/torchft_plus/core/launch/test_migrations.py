"""Drains and preemption notices move groups to spare hosts, successor first."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import forks
from support.launching import ROOT, eventually, launch
from support.policy_driver import IDS, LIMITS, STOP, A, B, C, Policy, exited, gone, hosts_of, start

from torchft_plus.core.launch.policy.interface import (
    DrainWanted,
    Emit,
    GiveOrder,
    HostLost,
    HostUp,
    KillSuccessor,
    Notice,
    PolicyEffect,
    PredecessorGone,
    Progressed,
    PromoteSuccessor,
    Renew,
    Start,
    StartSuccessor,
    SuccessorExited,
    Terminate,
    TookOver,
)
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy

DRAIN = DrainWanted("1", A)


def policy_with(*spares: str, **options: object) -> Policy:
    return Policy(trained="abc", spares=spares, **options)


def orders(effects: list[PolicyEffect]) -> list[PolicyEffect]:
    return [one for one in effects if not isinstance(one, Emit)]


def is_refused(effects: list[PolicyEffect]) -> bool:
    return next(one.fields["refused"] for one in effects if isinstance(one, Emit) and one.kind == "answer")


def test_a_drained_host_is_given_up_only_after_its_group_has_exited() -> None:
    policy = policy_with("spare")
    effects = policy.at(1, DRAIN)
    assert orders(effects) == [StartSuccessor(A, ("spare",))] and not is_refused(effects)
    assert not orders(again := policy.at(2, DRAIN)) and not is_refused(again)
    assert orders(policy.at(3, TookOver(A))) == [PromoteSuccessor(A)]
    moved = {"replica_id": A, "left": "host_a", "host": "spare", "reason": "is drained"}
    assert policy.at(4, PredecessorGone(A)) == [Emit("moved", moved)]
    assert is_refused(policy.at(5, DrainWanted("2", B))) and policy.deadline_ms() is None


def test_an_update_passes_one_spare_from_group_to_group() -> None:
    policy = policy_with("spare")
    assert orders(policy.at(1, Renew(A), Renew(B))) == [StartSuccessor(A, ("spare",))]
    assert orders(policy.at(2, TookOver(A), Renew(B))) == [PromoteSuccessor(A)]
    assert orders(policy.at(3, PredecessorGone(A), Renew(B))) == [StartSuccessor(B, ("host_a",))]


def test_a_group_whose_update_has_failed_trains_on_and_gets_a_successor_for_a_notice() -> None:
    policy = policy_with("spare")
    policy.at(1, Renew(A))
    assert orders(policy.at(2, SuccessorExited(A, "SyntaxError"))) == [KillSuccessor(A)]
    assert orders(policy.at(3, Notice("host_a", 100_000))) == [StartSuccessor(A, ("spare",))]


def test_a_drain_without_a_successor_is_left_to_the_lighthouse() -> None:
    assert is_refused(policy_with().at(1, DRAIN))
    assert is_refused(policy_with("spare", successor_timeout_s=0).at(1, DRAIN))
    assert is_refused(policy_with("spare").at(1, DrainWanted("1", A, in_sync=False)))
    assert is_refused(policy_with("spare").at(1, DrainWanted("1", "unknown")))


def test_a_drained_group_leaves_first_if_its_successor_fails_or_is_late() -> None:
    failed, late = policy_with("spare"), policy_with("spare", successor_timeout_s=9)
    failed.at(0, DRAIN)
    late.at(0, DRAIN)
    for effects in (failed.at(1, SuccessorExited(A, "SIGKILL")), late.next_at(9_000)):
        assert orders(effects) == [KillSuccessor(A), GiveOrder("leave", A)]


def test_a_successor_replaces_a_dead_predecessor_and_ends_with_the_run() -> None:
    policy = policy_with("spare", "other")
    policy.at(1, DRAIN, DrainWanted("2", B))
    assert orders(policy.die(A, 2))[-1] == PromoteSuccessor(A)
    assert KillSuccessor(B) in policy.at(3, STOP)


def test_a_launcher_that_adopts_the_run_keeps_the_successor() -> None:
    first = policy_with("spare")
    first.at(1, DRAIN)
    second = RestartPolicy(IDS, 1, (*hosts_of(IDS), "spare"), LIMITS)
    second.restore(json.loads(json.dumps(first.save(0))), 0, 2)
    assert orders(second.handle(TookOver(A), 3)) == [PromoteSuccessor(A)]
    assert second.groups[A].host_names == ("spare",)


def test_a_group_leaves_before_its_deadline_if_its_successor_is_not_ready() -> None:
    policy = policy_with("noticed", "spare")
    assert policy.at(0, Notice("noticed", 500_000)) == []
    assert orders(policy.at(0, Notice("host_a", 100_000))) == [StartSuccessor(A, ("spare",))]
    assert policy.at(5_000, Notice("host_a", 100_000)) == [], "a repeated notice does not extend the deadline"
    assert orders(policy.next_at(85_000)) == [Terminate(A)]
    assert orders(policy.at(86_000, exited(A, 0, 0), gone(A))) == [PromoteSuccessor(A)]


@pytest.mark.parametrize("is_taken", [False, True])
def test_without_a_spare_a_group_waits_until_its_host_is_spared_or_returns(is_taken: bool) -> None:
    policy = policy_with()
    policy.at(0, Notice("host_a", 10_000))
    assert orders(policy.next_at(5_000)) == [Terminate(A)]
    assert policy.at(6_000, exited(A, 0, 0), gone(A)) + policy.tick(6_000) == []
    effects = policy.at(9_000, HostLost("host_a"), HostUp("host_a")) if is_taken else policy.next_at(20_000)
    assert effects == [start(A)]


def test_all_groups_save_if_all_have_a_notice_and_none_restarts_before_the_last_has_left() -> None:
    policy = policy_with("spare")
    assert orders(policy.at(0, *(Notice(host, 100_000) for host in hosts_of(IDS)))) == [
        StartSuccessor(A, ("spare",))
    ]
    assert orders(policy.next_at(50_000)) == [KillSuccessor(A), GiveOrder("stop", "")]
    policy.at(51_000, exited(A, 0, 0), gone(A), exited(B, 0, 0), gone(B))
    assert not any(isinstance(one, Start) for one in policy.tick(90_000))
    assert Start(A, ("spare",)) in policy.at(91_000, exited(C, 0, 0), gone(C))


def test_a_group_that_is_still_starting_is_restarted_after_the_checkpoint() -> None:
    policy = Policy(trained="ab")
    effects = policy.at(0, Notice("host_a", 100_000), Notice("host_b", 100_000))
    assert orders(effects) == [GiveOrder("stop", ""), Terminate(C)]


def test_no_checkpoint_is_ordered_once_a_successor_has_taken_over() -> None:
    policy = policy_with("spare")
    policy.at(0, *(Notice(host, 100_000) for host in hosts_of(IDS)))
    policy.at(10_000, TookOver(A), Progressed(A))
    assert orders(policy.tick(50_000)) == []


@pytest.mark.variants(long=1)
@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("data", "ranks"), [("constant", 1), ("stream", 2)])
def test_every_step_has_all_groups_and_the_result_is_unchanged(tmp_path: Path, data: str, ranks: int) -> None:
    import migrating_trainer
    import torch

    table = f"""
        ranks_per_replica = {ranks}
        preload = ["torchft_plus.scripting.preload"]
        gpus_per_rank = 1
        spare_hosts = 2
        notice_command = ["sh", "-c", "cat notice.$TORCHFT_PLUS_HOST"]
        notice_every_s = 0.5
        notice_s = 6
        stop_grace_s = 60
    """
    run = launch(
        tmp_path,
        table=table,
        trainer=Path(migrating_trainer.__file__),
        known_steps=False,
        lighthouse=True,
        forked=True,
        fault_tolerance="timeout_ms = 240000",
        DATA=data,
        CUDA_VISIBLE_DEVICES="0,1,2,3,4,5,6,7",
    )

    def step() -> int:
        assert run.process.poll() is None, run.finish()[1]
        return max((one["step"] for one in run.events("commit")), default=0)

    def await_(kind: str, count: int) -> None:
        eventually(lambda: step() >= 3 and len(run.events(kind)) >= count, 200)
        then = step()
        eventually(lambda: step() >= then + 3, 200)

    try:
        await_("spawn", 3)
        drain = [
            sys.executable,
            "-m",
            "torchft_plus",
            "drain",
            "replica_0",
            "--yes",
            "--address",
            str(run.folder),
        ]
        drained = forks.run(drain, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True, timeout=200)
        assert "successor on host_2" in drained.stdout
        await_("moved", 1)
        (tmp_path / "notice.host_1").write_text("500\n")
        await_("moved", 2)
        run.process.send_signal(signal.SIGUSR2)
        await_("spawn", 7)
        (tmp_path / "next").write_text(str(last := step() + 30))
        (tmp_path / "next").rename(tmp_path / "last_step")
        status, output = run.finish()
    finally:
        run.process.kill()
    assert status == 0, output
    states = [one["state"] for one in run.events("migration")]
    assert states[:5] == ["started", "done", "notice", "started", "done"] and "saving" in states
    assert {one["contributors"] for one in run.events("commit")} == {2}, output
    summary = run.summary()
    assert summary["failure_count"] == 0 and not summary["total_losses"], output
    for name in ("replica_0.0.pt", "replica_1.0.pt"):
        steps, weight = torch.load(tmp_path / name)
        assert steps == last
        torch.testing.assert_close(weight, migrating_trainer.expected(steps, 2 * ranks), rtol=1e-9, atol=1e-9)
