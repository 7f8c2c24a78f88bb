"""A constant batch in real processes that are killed, compared with plain torch in one process."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import constant_trainer
import pytest
import torch
from cluster import Cluster, MakeCluster, end, until

from lighthouse.common import exit_status

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

MICROBATCHES = 6


def prepared(make: MakeCluster, groups: int, noisy: int = 0, **options: object) -> Cluster:
    script, chosen = Path(constant_trainer.__file__), json.dumps(options)
    return make(
        expected=groups, script=script, shards=MICROBATCHES, noisy=noisy, timeout_ms=120_000, options=chosen
    )


def bring_in(cluster: Cluster, groups: str, **settings: object) -> None:
    """Start groups, and wait until each contributes or is a spare."""
    for group in groups:
        cluster.start(group, **settings)

    def is_in(group: str) -> bool:
        last = cluster.events(group, "commit")[-3:]
        return any(
            one["time"] > cluster.started_at[group] and (one["contributed"] or one["spare"]) for one in last
        )

    for group in groups:
        until(lambda group=group: is_in(group), 90, f"{group} took no part", cluster)


def committed(cluster: Cluster) -> dict[int, dict]:
    return {one["step"]: one for group in cluster.processes for one in cluster.events(group, "commit")}


def assert_each_batch_once(cluster: Cluster) -> None:
    """Check the batches that the scripts report in their scalars, independently of the Manager's accounting."""
    read: Counter[str] = Counter()
    for one in committed(cluster).values():
        read.update({name: times for name, times in one["scalars"].items() if name.startswith("read")})
    ends = Counter(name.split()[1] for name in read)
    assert read == {
        f"read {microbatch} {at}": 1
        for microbatch in range(MICROBATCHES)
        for at in range(ends[str(microbatch)])
    }


def assert_as_without_failures(cluster: Cluster) -> None:
    end(cluster, list(cluster.processes))
    cluster.assert_digests_equal(list(cluster.processes))
    assert_each_batch_once(cluster)
    assert {one["micro_batches"] for one in committed(cluster).values()} == {MICROBATCHES}
    steps, parameters = torch.load(cluster.folder / "a.0.pt")
    difference = float((parameters - constant_trainer.by_torch_alone(MICROBATCHES, steps)).abs().max())
    print(f"after {steps} steps the parameters differ by {difference:.1e}")
    assert difference < 1e-12


@pytest.mark.long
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


@pytest.mark.long
def test_a_straggler_and_kills_do_not_change_the_result(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 3)
    bring_in(cluster, "abc")
    for slow in "ab":
        (cluster.folder / f"slow-{slow}").touch()
    until_shares(cluster, a=1, b=1, c=4)
    assert cluster.events("c", "shards_moved")
    (cluster.folder / "slow-a").unlink()
    for victim in "cb":
        cluster.kill(victim)
        bring_in(cluster, victim)
    (cluster.folder / "slow-b").unlink()
    until_shares(cluster, a=2, b=2, c=2)
    # To the others this group looks like one of an earlier version.
    cluster.kill("c")
    bring_in(cluster, "c", options=json.dumps({"balance": False}))
    assert_as_without_failures(cluster)


def test_a_death_during_a_top_up_does_not_change_the_result(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 2)
    bring_in(cluster, "ab")
    bring_in(cluster, "c", die_in_top_up=1)
    cluster.kill("b")
    assert cluster.wait("c") == -9
    bring_in(cluster, "bc")
    assert_as_without_failures(cluster)


@pytest.mark.long
def test_a_hot_spare_has_the_lost_shards_in_the_next_step(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 3, active_groups=2, on_death="skip", max_micro_batches=3)
    bring_in(cluster, "abc")
    assert not any(one["contributed"] for one in cluster.events("c", "commit"))
    cluster.kill("a")
    cluster.until_step("c", cluster.step("a") + 6)
    assert [one["micro_batches"] for one in cluster.events("c", "commit") if one["contributors"] != 2] == [3]
    end(cluster, ["b", "c"])
    assert_each_batch_once(cluster)


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("tolerance", "wrong"), [(0, "bit"), (1e-5, "element")])
def test_an_audit_names_the_group_with_wrong_gradients(
    make_cluster: MakeCluster, tolerance: float, wrong: str
) -> None:
    """With an audit in each step no wrong gradient is ever used."""
    cluster = prepared(make_cluster, 3, audit_every=1, audit_tolerance=tolerance)
    bring_in(cluster, "abc")
    cluster.kill("a")
    cluster.start("a", wrong=wrong)
    assert cluster.wait("a") == exit_status.FAILED_AUDIT
    assert "ranks [0] of a (leader at 127.0.0.1" in cluster.events("a", "fatal")[-1]["reason"]
    bring_in(cluster, "a")
    assert sum(len(cluster.events(group, "fatal")) for group in "abc") == 1
    assert_as_without_failures(cluster)


@pytest.mark.long
def test_dropout_does_not_fail_an_audit(make_cluster: MakeCluster) -> None:
    cluster = prepared(make_cluster, 3, noisy=1, audit_every=1)
    bring_in(cluster, "abc")
    cluster.until_step("a", 20)
    assert [one["distrusted"] for one in cluster.events("a", "audit")[:20]] == [[]] * 20
