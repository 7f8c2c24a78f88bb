"""A constant batch in real processes that are killed, compared with plain torch in one process."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from pathlib import Path

import constant_trainer
import pytest
import torch
from cluster import Cluster, MakeCluster, end, until

from lighthouse.common import exit_status

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1_800)]

SHARDS = 6
LONG = pytest.mark.long


def prepared(make: MakeCluster, groups: int, noisy: int = 0, **options: object) -> Cluster:
    script, chosen = Path(constant_trainer.__file__), json.dumps(options)
    return make(
        expected=groups, script=script, shards=SHARDS, noisy=noisy, timeout_ms=120_000, options=chosen
    )


def bring_in(cluster: Cluster, groups: str, ranks: int = 1, **settings: object) -> None:
    """Start groups, and wait until each contributes or is a spare."""
    for group in groups:
        cluster.start(group, ranks, **settings)

    def is_in(group: str) -> bool:
        last = cluster.events(group, "commit")[-3:]
        return any(
            one["time"] > cluster.started_at[group] and (one["contributed"] or one["spare"]) for one in last
        )

    for group in groups:
        until(lambda group=group: is_in(group), 90, f"{group} took no part", cluster)


def committed(cluster: Cluster) -> dict[int, dict]:
    return {one["step"]: one for group in cluster.processes for one in cluster.events(group, "commit")}


def assert_each_batch_once(cluster: Cluster, ranks: int = 1) -> None:
    """Check the batches that the scripts report in their scalars, independently of the Manager's accounting."""
    read: Counter[str] = Counter()
    for one in committed(cluster).values():
        read.update({name: times for name, times in one["scalars"].items() if name.startswith("read")})
    ends = Counter(name.split()[1] for name in read)
    assert read == {f"read {shard} {at}": ranks for shard in range(SHARDS) for at in range(ends[str(shard)])}


def assert_as_without_failures(cluster: Cluster, ranks: int = 1) -> None:
    end(cluster, list(cluster.processes))
    cluster.assert_digests_equal(list(cluster.processes), ranks)
    assert_each_batch_once(cluster, ranks)
    assert {one["micro_batches"] for one in committed(cluster).values()} == {SHARDS}
    steps, parameters = torch.load(cluster.folder / "a.0.pt")
    difference = float((parameters - constant_trainer.by_torch_alone(SHARDS, steps)).abs().max())
    print(f"after {steps} steps the parameters differ by {difference:.1e}")
    assert difference < 1e-12


@pytest.mark.parametrize(
    ("groups", "ranks", "kills"),
    [
        pytest.param("abcd", 1, 4, marks=pytest.mark.long),
        ("ab", 2, 1),
        pytest.param("abcd", 1, 50, marks=LONG),
        pytest.param("abcdefghij", 1, 6, marks=LONG),
    ],
)
def test_kills_and_restarts_do_not_change_the_result(
    make_cluster: MakeCluster, groups: str, ranks: int, kills: int
) -> None:
    cluster, chance = prepared(make_cluster, len(groups)), random.Random(kills)
    bring_in(cluster, groups, ranks)
    while kills > 0:
        victims = "".join(chance.sample(groups, chance.randint(1, min(3, kills, len(groups) - 1))))
        for victim in victims:
            time.sleep(0.05 * chance.random())  # This spreads the kills over the phases of a step.
            cluster.kill(victim)
        kills -= len(victims)
        bring_in(cluster, victims, ranks)
    assert any(cluster.events(group, "top_up") for group in groups)
    assert_as_without_failures(cluster, ranks)


@LONG
def test_with_exact_sums_kills_change_no_bit_even_with_dropout_and_a_loss_that_is_not_finite(
    make_cluster: MakeCluster,
) -> None:
    cluster, settings = prepared(make_cluster, 3, noisy=1), {"exact": 1, "nan_every": 5}
    bring_in(cluster, "abc", **settings)
    for victim in "ab":
        cluster.kill(victim)
        bring_in(cluster, victim, **settings)
    end(cluster, list("abc"))
    steps, parameters = torch.load(cluster.folder / "c.0.pt")
    skipped = [step for step, one in sorted(committed(cluster).items()) if one["skipped"]]
    assert skipped == list(range(5, max(committed(cluster)) + 1, 5)) and cluster.events("c", "top_up")
    alone = prepared(make_cluster, 1, noisy=1)
    alone.start("z", 1, steps=steps, **settings)
    assert alone.wait("z") == 0
    assert torch.equal(torch.load(alone.folder / "z.0.pt")[1], parameters)


def until_shares(cluster: Cluster, **shares: int) -> None:
    def has(group: str) -> bool:
        return [one.get("units") for one in cluster.events(group, "commit")[-1:]] == [shares[group]]

    until(lambda: all(map(has, shares)), 90, f"the shares did not become {shares}", cluster)


@pytest.mark.parametrize(("ranks", "kills"), [(1, 3), pytest.param(2, 20, marks=LONG)])
def test_a_straggler_and_kills_do_not_change_the_result(
    make_cluster: MakeCluster, ranks: int, kills: int
) -> None:
    cluster, chance = prepared(make_cluster, 3), random.Random(kills)
    bring_in(cluster, "abc", ranks)
    for slow in "ab":
        (cluster.folder / f"slow-{slow}").touch()
    until_shares(cluster, a=1, b=1, c=4)
    assert cluster.events("c", "shards_moved")
    (cluster.folder / "slow-a").unlink()
    for number in range(kills):
        time.sleep(0.05 * chance.random())
        cluster.kill(victim := "cba"[number % 3])
        bring_in(cluster, victim, ranks)
    (cluster.folder / "slow-b").unlink()
    until_shares(cluster, a=2, b=2, c=2)
    # To the others this group looks like one of an earlier version.
    cluster.kill("c")
    bring_in(cluster, "c", ranks, options=json.dumps({"balance": False}))
    assert_as_without_failures(cluster, ranks)


def test_a_death_during_a_top_up_does_not_change_the_result(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 2)
    bring_in(cluster, "ab")
    bring_in(cluster, "c", die_in_top_up=1)
    cluster.kill("b")
    assert cluster.wait("c") == -9
    bring_in(cluster, "bc")
    assert_as_without_failures(cluster)


def test_a_hot_spare_has_the_lost_shards_in_the_next_step(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 3, active_groups=2, on_death="short", max_micro_batches=3)
    bring_in(cluster, "abc")
    assert not any(one["contributed"] for one in cluster.events("c", "commit"))
    cluster.kill("a")
    cluster.until_step("c", cluster.step("a") + 6)
    assert [one["micro_batches"] for one in cluster.events("c", "commit") if one["contributors"] != 2] == [3]
    end(cluster, ["b", "c"])
    assert_each_batch_once(cluster)


@pytest.mark.parametrize(("tolerance", "times"), [(0, 3), pytest.param(1e-5, 2, marks=LONG)])
def test_an_audit_names_the_group_with_wrong_gradients(
    make_cluster: MakeCluster, tolerance: float, times: int
) -> None:
    """With an audit in each step no wrong gradient is ever used."""
    cluster = prepared(make_cluster, 3, audit_every=1, audit_tolerance=tolerance)
    bring_in(cluster, "abc")
    for number in range(times):
        victim = "abc"[number // 3 % 3]
        cluster.kill(victim)
        cluster.start(victim, wrong=("scale", "element", "bit")[number % 3])
        assert cluster.wait(victim) == exit_status.FAILED_AUDIT
        assert f"ranks [0] of {victim} (leader at 127.0.0.1" in cluster.events(victim, "fatal")[-1]["reason"]
        bring_in(cluster, victim)
    assert sum(len(cluster.events(group, "fatal")) for group in "abc") == times
    assert_as_without_failures(cluster)


@pytest.mark.parametrize("audits", [20, pytest.param(1_000, marks=LONG)])
def test_dropout_does_not_fail_an_audit(make_cluster: MakeCluster, audits: int) -> None:
    cluster = prepared(make_cluster, 3, noisy=1, audit_every=1)
    bring_in(cluster, "abc")
    cluster.until_step("a", audits, timeout_s=600)
    assert [one["distrusted"] for one in cluster.events("a", "audit")[:audits]] == [[]] * audits
