"""A successor catches up beside its predecessor, and takes over without a short step (rules M26, L11)."""

from __future__ import annotations

from typing import Any

import pytest
from scripted import Scripted
from simulator.script import Script
from simulator.world import Violation

from lighthouse.common.messages import Process
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.core.manager.protocol.succession import Succession
from torchft_plus.core.manager.protocol.topology import TreeShape
from torchft_plus.pb import peer_pb2 as pb

MODES: dict[str, dict[str, Any]] = {
    "elastic": {"ranks": 2},
    "results shown to the script": {"operations": 2},
    "constant": {"batch": pb.BatchPolicy(shards=3, top_up=True, balance=True, audit_every=4), "ranks": 2},
    "constant without top-ups": {"batch": pb.BatchPolicy(shards=3)},
    "wait": {"batch": pb.BatchPolicy(shards=3, wait=True)},
    "windows": {"window": 3, "compute_ms": (10, 40)},
    "tree": {"tree": TreeShape(2, 1)},
    "all groups are needed": {"min_replicas": 3, "min_replica_size": 3},
    "one group": {"groups": 1},
}


def migrating(**changes: Any) -> Scripted:
    run = Scripted(**{"groups": 3, "transfer_ms": (300, 400), "slices": 2, **changes})
    run.world.calm = True
    run.once(0, "commit", lambda: run.launcher.start_successor("replica_0"), step=3)
    return run


def play(run: Scripted, steps: int = 25) -> None:
    run.play(30_000, lambda: run.cluster.quorums.lineage.last_step >= steps)
    assert run.cluster.quorums.lineage.last_step >= steps


@pytest.mark.parametrize("mode", MODES)
def test_every_step_has_all_groups(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # A script that gives up a wait reads an unfinished result, which skips the step with or without a successor.
    wait = Script._wait
    monkeypatch.setattr(Script, "_wait", lambda script, index, limit_ms: wait(script, index, 0))
    run = migrating(**MODES[mode])
    play(run)
    assert run.world.hits["a successor takes over"] == 1 and len(run.events("left")) == 1
    assert run.events("in_sync")[0].at_ms < run.events("left")[0].at_ms
    commits = {(one.fields["contributors"], one.fields["skipped"]) for one in run.events("commit")}
    assert commits == {(run.world.settings.groups, False)}
    assert not run.events("top_up") and not run.events("refused")


@pytest.mark.parametrize(
    ("mode", "groups", "is_changed"),
    [
        ("constant", 1, False),
        ("constant", 3, True),
        ("constant without top-ups", 1, True),
        ("constant without top-ups", 3, False),
        ("wait", 1, True),
        ("wait", 3, False),
    ],
)
def test_a_canary_takes_over_only_after_its_audit(mode: str, groups: int, is_changed: bool) -> None:
    batch = pb.BatchPolicy(shards=groups, wait=True) if mode == "wait" else MODES[mode]["batch"]
    run = migrating(**MODES[mode] | {"batch": batch}, groups=groups, canaries=True)
    run.cluster.steps.canaries[Process("replica_0", f"{groups + 1:03d}")] = is_changed
    play(run)
    hits = run.world.hits
    assert bool(hits["an audit ends a canary"]) == is_changed
    assert (
        bool(hits["a canary's gradient counts"]) == bool(hits["a successor takes over"]) == (not is_changed)
    )
    commits = {(one.fields["contributors"], one.fields["skipped"]) for one in run.events("commit")}
    assert commits == {(groups, False)} and not run.events("refused")


@pytest.mark.parametrize(("groups", "is_successor"), [(1, True), (3, True), (3, False)])
def test_a_canary_of_a_flat_loop_trains_without_an_audit(
    groups: int, is_successor: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RankCore, "audit_is_due", False)
    settings = {"batch": pb.BatchPolicy(shards=groups, wait=True), "groups": groups, "canaries": True}
    if is_successor:
        run = migrating(**settings)
    else:
        run = Scripted(**settings)
        run.world.calm = True
        run.once(0, "commit", lambda: run.group(0).end("killed"), step=3)
    run.cluster.steps.canaries[Process("replica_0", f"{groups + 1:03d}")] = False
    play(run)
    assert run.world.hits["a canary's gradient counts"]
    commits = {(one.fields["contributors"], one.fields["skipped"]) for one in run.events("commit")}
    assert commits == {(groups, False)}


def test_the_predecessor_stays_if_its_successor_dies() -> None:
    run = migrating()
    run.once(0, "catching_up", lambda: run.launcher.successors["replica_0"].end("killed"))
    play(run)
    assert len(run.launcher.all) == 4 and not run.events("left")
    assert {one.fields["contributors"] for one in run.events("commit")} == {3}


@pytest.mark.parametrize("mode", ["elastic", "constant", "wait"])
def test_a_successor_in_sync_completes_the_step_of_a_dead_predecessor(mode: str) -> None:
    run = migrating(**MODES[mode])
    run.once(0, "in_sync", lambda: run.group(0).end("killed"))
    play(run)
    assert {one.fields["contributors"] for one in run.events("commit")} == {3}


def test_the_oracle_notices_a_successor_with_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    build = Succession.__init__

    def ordinary_member(self: Succession, *arguments: Any) -> None:
        build(self, *arguments)
        self.is_successor, self._other = False, None

    monkeypatch.setattr(Succession, "__init__", ordinary_member)
    monkeypatch.setattr(RankCore, "is_successor", False)
    with pytest.raises(Violation, match="commits a batch twice"):
        play(migrating())
