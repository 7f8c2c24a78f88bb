"""Faults at every phase of a communicator, in real processes with Managers and a Lighthouse."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster import MakeCluster, clusters, started, until
from fake_cuda.control import PRIMUS
from gpu_cluster import IMPATIENT_TORCH, WATCH_S, GpuCluster

from torchft_plus.core.device.environment import TORCH_DEFAULTS


@dataclass(frozen=True)
class RunShape:
    groups: str
    victims: str
    ranks: int = 1
    revokes: bool = True
    fake: str = "{}"
    features: str = "shrink,grow"

    @property
    def is_rocm(self) -> bool:
        return "rocm" in self.fake


LAYOUTS = {
    "3": RunShape("abc", "a", features=""),
    "2": RunShape("ab", "b", fake='{"jitter_us": 200}'),
    "4, two victims": RunShape("abcd", "bc", fake='{"remote_errors": 1}'),
    "2x2 FSDP": RunShape("ab", "b", ranks=2, fake='{"context_lock": 1}'),
    "3 without revoke": RunShape("abc", "b", revokes=False, features="shrink"),
    "2x2 FSDP, monitored": RunShape("ab", "b", ranks=2),
}
ROCM_LAYOUTS = {
    "RCCL, 2x2 FSDP": RunShape("ab", "b", ranks=2, revokes=False, fake='{"rocm": 1}', features=""),
    "RCCL, 3 with shrink": RunShape("abc", "b", revokes=False, fake='{"rocm": 1}', features="shrink"),
}
PATIENT_LIGHTHOUSE = {"TORCHFT_LIGHTHOUSE_HEARTBEAT_TIMEOUT_MS": "4000"}
"""For tests that freeze nothing. By default, a stall of a twelfth of the timeout would evict a healthy group."""
PHASES = {
    "build": "init",
    "first use": "connect",
    "in flight": "kernel",
    "abort": "revoke",
    "rebuild": "build",
    "growth": "grow",
}
FAULTS = {
    "kill": ("signal", signal.SIGKILL),
    "stop": ("signal", signal.SIGSTOP),
    "error": ("error", 1),
    "hang": ("hang_ms", 40_000),
}


CASES = [
    ("in flight", "kill", "4, two victims"),
    ("rebuild", "kill", "RCCL, 2x2 FSDP"),
    ("build", "kill", "3"),
    ("first use", "hang", "2"),
    ("abort", "error", "4, two victims"),
    ("growth", "stop", "4, two victims"),
    ("in flight", "kill", "2x2 FSDP"),
    ("in flight", "stop", "2x2 FSDP, monitored"),
    ("rebuild", "kill", "3 without revoke"),
    ("rebuild", "kill", "RCCL, 3 with shrink"),
]
"""Each phase, each fault and each layout."""


@pytest.fixture
def make(tmp_path: Path) -> Iterator[MakeCluster]:
    yield from clusters(tmp_path, GpuCluster)


@pytest.mark.timeout(240)
@pytest.mark.variants(ci=2, long=2)
@pytest.mark.parametrize(("phase", "fault", "name"), CASES)
def test_survivors_recover_from_each_fault_in_each_phase(
    make: MakeCluster, phase: str, fault: str, name: str
) -> None:
    layout = (LAYOUTS | ROCM_LAYOUTS)[name]
    groups, extra = list(layout.groups), "abcde"[len(layout.groups)]
    survivors = [group for group in groups if group not in layout.victims]
    # A locked context does stop torch's watchdog, which is why the launcher switches its monitor off.
    variables = IMPATIENT_TORCH | (TORCH_DEFAULTS if "context_lock" in layout.fake else {})
    variables["TORCHFT_PLUS_NCCL_WITHOUT"] = "" if layout.revokes else "revoke"
    variables |= {"TORCHFT_PLUS_NCCL_WITH": layout.features} | (PRIMUS if layout.is_rocm else {})
    variables |= PATIENT_LIGHTHOUSE if fault in ("kill", "error") else {}
    cluster = started(
        make, groups + [extra] * (phase == "rebuild"), layout.ranks, variables=variables, fake=layout.fake
    )
    point = "abort" if phase == "abort" and not layout.revokes else PHASES[phase]
    planted = {f"{point}.{FAULTS[fault][0]}": FAULTS[fault][1]}
    if phase == "first use":
        planted["connect.skip"] = 1  # The two groups' link test comes before the next quorum.
    first_quorum = cluster.events(survivors[0], "commit")[-1]["quorum_id"]

    cluster.order(layout.victims, planted)
    if phase == "rebuild":
        cluster.kill(extra)
    elif phase == "growth":
        cluster.start(extra, layout.ranks)
    elif phase != "in flight":  # All have a kernel in flight when a survivor aborts its communicator.
        cluster.order(survivors[0], {"kernel.hang_ms": 60_000, "abort_after_ms": 600})
    # At the other points the first fault may end the phase before the second victim has reached it.
    enough = all if phase == "in flight" else any
    until(
        lambda: enough(cluster.has_met_fault(one, point) for one in layout.victims),
        60,
        "the fault did not come",
        cluster,
    )
    since = time.time()

    def went_on(group: str) -> bool:
        commits = [
            one
            for one in cluster.events(group, "commit")
            if one["time"] > since and one["quorum_id"] > first_quorum
        ]
        return len(commits) > 3 and commits[-1]["time"] > commits[0]["time"] + WATCH_S

    until(lambda: all(map(went_on, survivors)), 90, "the survivors did not go on", cluster)
    cluster.assert_clean(groups if fault in ("error", "hang") else survivors)
    for survivor in survivors:
        cluster.assert_no_step_lost(survivor)
        until(  # A call that is blocked in RCCL keeps its communicator, and a shrink also the parent.
            lambda one=survivor: (
                (last := cluster.counters(one))["communicators"] <= 1 + 2 * last["blocked_calls"]
            ),
            30,
            "a communicator is left",
            cluster,
        )
    cluster.assert_digests_equal(groups, layout.ranks, at_least=2)


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("ranks", "bucket"), [(1, 1), (2, 0)])
def test_a_member_that_cannot_revoke_notifies_its_peers_before_it_aborts(
    make: MakeCluster, ranks: int, bucket: int
) -> None:
    """The error comes between a kernel's launch and the library's "success", and the peers' kernels wait for that one."""
    groups = list("ab")
    cluster = started(make, groups, ranks, timeout_ms=30_000)
    cluster.order(
        "a", {"call.hang_ms": 300, "kernel.hang_ms": 60_000, "launch.skip": bucket, "launch.error": 1}
    )
    until(lambda: cluster.has_met_fault("a", "launch"), 60, "the fault did not come", cluster)
    cluster.until_step("a", cluster.step("a") + 6)
    cluster.assert_clean(groups)
    cluster.assert_digests_equal(groups, ranks, at_least=2)


@pytest.mark.long
def test_a_killed_group_returns_by_shrink_and_grow(make: MakeCluster) -> None:
    ranks = 2
    variables, fake = {"TORCHFT_PLUS_NCCL_WITH": "shrink,grow"}, json.dumps({"jitter_us": 100})
    cluster = started(make, list("abc"), ranks, timeout_ms=30_000, variables=variables, fake=fake)
    killed = cluster.kill("a")
    cluster.until_step("b", cluster.step("b") + 3)
    cluster.start("a", ranks)
    cluster.until_event("a", "in_sync", after=killed)
    in_sync_at = cluster.step("a")
    cluster.until_step("a", in_sync_at + 6)
    cluster.assert_clean(list("abc"))
    cluster.assert_digests_equal(list("ab"), ranks, at_least=2, since=in_sync_at)
    assert cluster.counters("b")["shrink.reached"] >= 1 and cluster.counters("b")["grow.reached"] >= 1
    assert cluster.counters("a")["helper_launches_on_default_stream"] == 0


def test_a_sticky_error_ends_its_process_and_no_other(make: MakeCluster) -> None:
    cluster = started(make, list("abc"), variables=PATIENT_LIGHTHOUSE)
    cluster.order("b", {"kernel.poison": 700})
    assert cluster.wait("b", 10) != 0
    assert "illegal memory access" in cluster.events("b", "fatal")[-1]["reason"]
    cluster.until_step("a", cluster.step("a") + 5)
    cluster.assert_clean(["a", "c"])


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.parametrize("loop", ["diloco", "scaler", "torch ddp", "by hand"])
def test_typical_loops_stay_bit_identical_across_a_kill(make: MakeCluster, loop: str) -> None:
    """There are only two groups, so the survivor is alone for a while."""
    cluster = started(make, list("ab"), timeout_ms=60_000, script="gpu_loops.py", loop=loop)
    cluster.until_event("b", "in_sync")
    assert cluster.events("b", "fetched")[0]["step"] == 0, "it began with other weights"
    killed = cluster.kill("a")
    cluster.until_step("b", cluster.step("b") + 3)
    cluster.start("a")
    in_sync_at = cluster.until_event("a", "in_sync", after=killed)["step"]
    cluster.until_step("a", in_sync_at + 6)
    # The donor has no room for a copy, which only a window can do without.
    assert cluster.events("a", "fetched")[-1]["way"] == ("download" if loop == "diloco" else "communicator")
    cluster.assert_clean(list("ab"))
    cluster.assert_digests_equal(list("ab"), at_least=2, since=in_sync_at)
