"""Schedules of failures against the real cores: no promise breaks, and the run settles when the faults end."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter

import pytest
from simulator.faults import PROFILES
from simulator.seeds import explain, run_seed, settings_of
from simulator.simulation import Simulation
from support.seeding import FIRST_SEED

from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE

pytestmark = pytest.mark.timeout(600)

SEEDS_OF_A_PROFILE = 2
SEEDS = [
    pytest.param(range(1), id="quick"),
    pytest.param(range(1, SEEDS_OF_A_PROFILE), id="long", marks=pytest.mark.long),
]


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("profile", sorted(PROFILES))
def test_schedules_of_failures(profile: str, seeds: range) -> None:
    first = FIRST_SEED + sorted(PROFILES).index(profile) * SEEDS_OF_A_PROFILE
    for seed in seeds:
        run_seed(first + seed, profile)


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.slow
@pytest.mark.parametrize("profile", ["crash", "network", "pause"])
def test_schedules_with_as_many_groups_as_a_real_tree_takes(profile: str) -> None:
    Simulation(
        settings_of(FIRST_SEED, profile, groups=10, expected_replicas=10, ranks=1, tree=DEFAULT_SHAPE)
    ).run()


@pytest.mark.slow
def test_without_faults_nothing_is_lost_and_one_quorum_is_enough() -> None:
    for seed in range(6):
        settings = settings_of(
            seed,
            "crash",
            faults=0,
            groups=3,
            ranks=2,
            expected_replicas=3,
            chaos_ms=2_000,
            join_timeout_ms=2_000,
            bad_transfer_chance=0.0,
            transfer_ms=(
                100,
                500,
            ),  # others wait for the download of a rank with an obstacle, at most timeout_ms
            window=0,
        )
        report = Simulation(settings).run()
        assert report.quorums == 1 and report.incarnations == 3
        assert report.steps > 3 and report.lost_gradients == 0


RARE = {
    "a process is heard on two streams",
    "events are decided together",
    "a donor is lost in mid-transfer",
    "a fetch fails",
    "a lost store is filled with an older quorum",
    "a second run is founded",
    "a standby takes over",
    "a total loss",
    "a transfer is bad",
    "an exit is reported again",
    "the clock is behind an earlier start",
    "the store fails",
}


@pytest.mark.long
def test_every_fault_takes_effect_and_every_rare_situation_occurs() -> None:
    """A profile whose faults never hit anything would prove nothing."""
    wanted = RARE | {kind for weights in PROFILES.values() for kind in weights}
    hits: Counter[str] = Counter()
    for seed in range(2_000, 3_000):
        missing = wanted - set(hits)
        # The rarest situations come after a lost store.
        profiles = [name for name in PROFILES if missing & PROFILES[name].keys()] or [
            "amnesia",
            "amnesia",
            "all",
        ]
        if "a standby takes over" in missing:
            profiles = ["standbys"]
        simulation = Simulation(
            settings_of(seed, profiles[seed % len(profiles)], groups=3, ranks=1, faults=12)
        )
        simulation.run()
        hits += simulation.world.hits
        if set(hits) >= wanted:
            return
    pytest.fail(f"never: {sorted(wanted - set(hits))}")


@pytest.mark.slow
@pytest.mark.long
def test_a_run_depends_only_on_its_seed() -> None:
    """In particular, it must not depend on set order, which differs between processes."""
    code = (
        "from simulator.seeds import settings_of\n"
        "from simulator.simulation import Simulation\n"
        "for seed in range(40, 42):\n"
        "    run = Simulation(settings_of(seed), trace=True)\n"
        "    print(run.run(), hash_of(run.world.trace_lines()))\n"
    )
    code = (
        "import hashlib\nhash_of = lambda lines: hashlib.md5('\\n'.join(lines).encode()).hexdigest()\n" + code
    )
    outputs = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={
                **os.environ,
                "PYTHONHASHSEED": hash_seed,
                "PYTHONPATH": os.pathsep.join(p for p in sys.path if p),
            },
            capture_output=True,
            text=True,
            timeout=240,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert outputs[0] == outputs[1]


def test_a_failure_includes_the_command_to_reproduce_it(monkeypatch: pytest.MonkeyPatch) -> None:
    from mutations import MUTATIONS

    mutation = next(m for m in MUTATIONS if m.name == "commit_without_vote")
    mutation.patch(monkeypatch)
    with pytest.raises(AssertionError) as failure:
        for seed in range(50):
            run_seed(seed)
    text = str(failure.value)
    assert text.startswith("M3")
    assert "replay: PYTHONPATH=tests python -m simulator --seed" in text
    assert "--- lighthouse" in text and "formed" in text
    assert text.count("\n") > 20


def test_explain_reports_a_failure_that_does_not_reproduce() -> None:
    assert "did not fail" in explain(0, None, "a sentence")
