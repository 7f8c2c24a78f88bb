"""Derives the settings from a seed, runs it, and explains a failure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any

from lighthouse.common.timeouts import Timeouts
from simulator import flaps
from simulator.faults import PROFILES
from simulator.simulation import Report, Simulation
from simulator.world import Settings
from torchft_plus.core.manager.protocol.nonfinite import is_repaired
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.pb import peer_pb2 as pb

TRACE_TAIL = 120
SMALL_DRIFT = 0.0048
"""Two clocks then differ by less than the 1 % that rule L5 adds to the outage limit."""
LARGE_DRIFT = 0.1
FIRST_SEED_WITH_SPIKES = 100_000
"""Tests rely on what the seeds below this one do."""
FIRST_SEED_WITH_TRANSPORT_CHOICE = 200_000
"""From this seed on, the communicator may carry the state (rule M32)."""
FIRST_SEED_WITH_ANNOUNCED_GROUPS = 300_000
"""From this seed on, the groups may know how many they are (rule R3)."""
FIRST_SEED_WITH_HALTS = 400_000
"""From this seed on, ranks may halt the run (rule M34), batches may give NaN (rule M11), and a loop may be flat."""
FIRST_SEED_WITH_FLAPS = 405_000
"""From this seed on, links may flap (rule L19), and some seeds choose the profile "fabric" or a run of ``flaps``."""
_ONLY_BY_NAME = ("successors", "waits", "nics", "fabric")
"""These profiles are not part of the usual choice, so that known seeds keep theirs."""


def settings_of(seed: int, profile: str | None = None, **changes: Any) -> Settings:
    """Return the settings for a seed. ``changes`` override them."""
    random = Random(f"settings {seed}")

    def pick[T](choices: Sequence[T]) -> T:
        return choices[int(random.random() * len(choices))]

    groups = pick((2, 2, 3, 3, 3, 4, 4, 5))
    outage_ms = pick((2_000, 4_000, 20_000))
    settings = Settings(seed).but(
        groups=groups,
        ranks=pick((1, 1, 1, 2, 2, 3)),
        min_replicas=pick((1, 1, 1, 2)),
        expected_replicas=pick((None, groups, groups)),
        timeouts=Timeouts(1_000, outage_ms, heartbeat_override_ms=pick((150, 250, 400))),
        join_timeout_ms=pick((300, 1_000, 2_000)),
        restart_timeout_ms=pick((200, 1_000, 3_000)),
        reconnect_grace_ms=pick((0, 100, 100)),
        restart_grace_ms=pick((1_500, 3_000)),
        equal_start=random.random() < 0.5,
        disk=pick(("none", "none", "own", "shared")),
        reports_exits=random.random() < 0.7,
        compute_ms=pick(((5, 40), (10, 120), (50, 60), (1, 400))),
        apply_ms=pick(((0, 2), (0, 30), (0, 200))),
        transfer_ms=pick(((1, 30), (20, 400), (300, 1_500))),
        delay_ms=pick(((0, 2), (0, 8), (1, 30))),
        slow_message_chance=pick((0.0, 0.01, 0.05)),
        slow_message_ms=pick((60, 300, 900)),
        profile=pick([name for name in PROFILES if name not in _ONLY_BY_NAME]),
        faults=pick((2, 4, 8, 12)),
        chaos_ms=pick((3_000, 5_000, 8_000)),
        window=pick((0, 0, 0, 2, 5, 20)),
        fragments=pick((1, 2, 3)),
        settle_ms=pick(((0, 0), (0, 3), (0, 30))),
        clock_drift=pick((0.0, 0.0, SMALL_DRIFT)),
        bad_transfer_chance=pick((0.0, 0.0, 0.2)),
        slices=pick((0, 1, 2, 5)),
        # With few groups, a chain is the tree with the most relays.
        tree=pick((DEFAULT_SHAPE, DEFAULT_SHAPE, TreeShape(2, 1), TreeShape(2, 2))),
        wrong_replay_chance=pick((0.0, 0.0, 0.3)),
    )
    slow = Random(f"slow data {seed}")
    settings = settings.but(
        slow_reduction_chance=0.05 if slow.random() < 0.15 else 0.0,
        max_recorded_steps=3 if slow.random() < 0.15 else None,
    )
    if seed >= FIRST_SEED_WITH_SPIKES:
        settings = settings.but(store_ms=slow.choice((None, (1, 3), (1, 40))))
    if seed >= FIRST_SEED_WITH_TRANSPORT_CHOICE:
        settings = settings.but(state_transport=slow.choice(("auto", "auto", "communicator", "http")))
    if seed >= FIRST_SEED_WITH_ANNOUNCED_GROUPS:
        settings = settings.but(announces_groups=slow.random() < 0.7)
    if seed >= FIRST_SEED_WITH_FLAPS:
        if profile is None and seed % 100 == 0:
            return flaps.settings_of(seed).but(**changes)
        settings = settings.but(profile="fabric") if seed % 20 == 1 else settings
        settings = settings.but(links_may_flap=(profile or settings.profile) == "fabric")
    if profile is not None:
        changes["profile"] = profile
    settings = _fit(settings.but(**changes))
    may_spike = seed >= FIRST_SEED_WITH_SPIKES and not (
        settings.only_deaths or settings.only_hangs or settings.only_pauses or settings.only_dead_nics
    )
    if may_spike and (settings.batch.shards or seed % 3 == 0):
        settings = settings.but(spike_chance=changes.get("spike_chance", 0.02))
    if may_spike and seed >= FIRST_SEED_WITH_HALTS and not settings.torchft:
        settings = _with_differences(settings)
    return settings


def _with_differences(settings: Settings) -> Settings:
    """Add halts, and with a constant batch data that gives NaN and each response to it."""
    random = Random(f"differences {settings.seed}")
    settings = settings.but(halt_chance=random.choice((0.0, 0.0, 0.01)))
    if not is_repaired(settings.batch):
        return settings
    if settings.batch.wait and random.random() < 0.6:
        settings = settings.but(flat_loop=True, min_replica_size=1)
    responses = (pb.Nonfinite.SHOW, pb.Nonfinite.SKIP, pb.Nonfinite.HALT)
    return settings.but(nan_chance=random.choice((0.0, 0.02)), on_nonfinite=random.choice(responses))


def _fit(settings: Settings) -> Settings:
    """Adjust the settings to the requirements of their profile."""
    if settings.profile in ("hangs", "hangs_and_more"):
        return _with_hangs(settings)
    if settings.profile == "waits":
        return _with_long_pauses(settings)
    if settings.profile in ("nics", "fabric"):
        return _with_lasting_faults(settings)
    if settings.profile == "shards":
        return _with_constant_batch(settings)
    if settings.profile == "successors" and settings.seed % 3 == 0:
        return _with_constant_batch(settings)
    if settings.profile == "successors" and settings.seed % 3 == 1:
        return settings.but(operations=settings.seed % 4, window=0)
    if settings.profile == "slow_joiners":
        return _with_slow_joiners(settings)
    if settings.profile == "windows" and not settings.window:
        settings = settings.but(window=4)
    if settings.window:
        settings = settings.but(compute_ms=_inner_step_ms(settings.pace.compute_ms, settings.window))
    if settings.profile == "crash":
        # A slow network may cost a healthy group its step.
        return settings.but(slow_message_chance=0.0, only_deaths=True)
    if settings.torchft:
        # torchft's managers pause for 100 ms between heartbeats, and no launcher knows their incarnations.
        return settings.but(
            ranks=1,
            reports_exits=False,
            timeouts=replace(settings.timeouts, heartbeat_override_ms=1_000),
            compute_ms=(20, 200),
        )
    if settings.profile == "members":
        return settings.but(min_replica_size=1 + (settings.seed % 3 == 0))
    if settings.profile == "names":
        return settings.but(reports_exits=False, groups=min(settings.groups, 3))  # Newcomers have to wait.
    if settings.profile == "joiners":
        # Target the votes of quorums in which a joiner does not have the state yet.
        slow = settings.but(equal_start=False, transfer_ms=(300, 1_500), min_replicas=1)
        slow = slow.but(slow_message_chance=0.0)
        return slow.but(groups=min(settings.groups, 3), aimed_chance=0.9, moments=("vote", "block", "commit"))
    if settings.profile == "transfer":
        slow = settings.but(equal_start=False, transfer_ms=(300, 1_500), bad_transfer_chance=0.3)
        return slow.but(min_replicas=1, aimed_chance=0.9, moments=("transfer", "transfer", "catching_up"))
    if settings.profile == "shown":
        operations = 1 + Random(f"operations {settings.seed}").randrange(4)
        return settings.but(operations=operations, window=0, aimed_chance=0.2, faults=max(4, settings.faults))
    if settings.profile == "standbys":
        return settings.but(standbys=True)
    if settings.profile == "survivors":
        return settings.but(ranks=max(2, settings.ranks))
    if settings.profile == "link":
        return settings.but(cut_link=True, groups=max(3, settings.groups), min_replicas=1)
    if settings.profile == "flips":
        return settings.but(groups=max(3, settings.groups), slices=max(1, settings.slices), min_replicas=1)
    if settings.profile in ("clock", "drift"):
        return _with_bad_clocks(settings)
    if settings.profile == "outage":
        # The outage limit must expire within the run, and the remaining groups must form a new quorum.
        timeouts = replace(settings.timeouts, outage_limit_ms=2_000)
        return settings.but(timeouts=timeouts, min_replicas=1, chaos_ms=12_000, restart_timeout_ms=200)
    return settings


def _with_hangs(settings: Settings) -> Settings:
    """Add the launcher's watchdog, and a learned limit that can be shorter than ``timeout_ms``."""
    random = Random(f"hangs {settings.seed}")
    settings = settings.but(
        watchdog=True,
        hang_timeout_ms=4_000,
        limit_floor_ms=400,
        early_eviction=random.choice(("auto", "auto", "always")),
        ranks=random.choice((1, 2, 2, 3)),
        groups=min(settings.groups, 4),
        expected_replicas=None,
        operations=random.choice((0, 0, 2)),
        window=0,
        faults=min(settings.faults, 8),
        compute_ms=(30, 90),
    )
    if not settings.operations and random.random() < 0.6:
        settings = settings.but(batch=pb.BatchPolicy(shards=random.randint(2, 4), top_up=True))
    if settings.profile == "hangs_and_more":
        return settings
    return settings.but(
        only_hangs=True,
        timeouts=Timeouts(2_000, 20_000, heartbeat_override_ms=300),
        limit_floor_ms=800,
        chaos_ms=8_000,
        faults=min(settings.faults, 4),
        apply_ms=(0, 30),
        transfer_ms=(1, 30),
        delay_ms=(0, 8),
        slow_message_chance=0.0,
        slow_reduction_chance=0.0,
        bad_transfer_chance=0.0,
        wrong_replay_chance=0.0,
    )


def _with_long_pauses(settings: Settings) -> Settings:
    """Inject only pauses. All limits are a twentieth of their defaults, so they relate as in a real run."""
    random = Random(f"pauses {settings.seed}")
    groups = min(settings.groups, 3)
    kind: dict[str, Any] = random.choice(
        (
            {},
            {"operations": 2},
            {"window": 3},
            {"batch": pb.BatchPolicy(shards=groups, top_up=True)},
            {"batch": pb.BatchPolicy(shards=groups, wait=True), "min_replica_size": groups},
        )
    )
    return settings.but(
        only_pauses=True,
        groups=groups,
        expected_replicas=groups,
        ranks=random.choice((1, 2, 2, 2, 3)),
        watchdog=random.random() < 0.7,
        timeouts=Timeouts(3_000, 180_000),
        busy_timeout_ms=90_000,
        limit_floor_ms=500,
        faults=min(settings.faults, 4),
        window=0,
        compute_ms=(100, 300),
        bad_transfer_chance=0.0,
        wrong_replay_chance=0.0,
    ).but(**kind)


def _with_lasting_faults(settings: Settings) -> Settings:
    """Keep the faults of the data network beyond the fault phase, in jobs that need some or all of their groups."""
    random = Random(f"lasting faults {settings.seed}")
    only_dead_nics = settings.profile == "nics"
    groups = random.choice((3, 4, 4, 5, 6, 7) if only_dead_nics else (2, 3, 4, 4, 5, 6))
    kind: dict[str, Any] = random.choice(
        (
            {},
            {"min_replica_size": groups - 1},
            {"min_replica_size": 2, "operations": 2},
            {"window": 3, "compute_ms": (30, 100)},
            {"batch": pb.BatchPolicy(shards=groups, top_up=True), "compute_ms": (50, 150)},
            {"batch": pb.BatchPolicy(shards=groups, wait=True), "min_replica_size": groups},
        )
    )
    settings = settings.but(
        groups=groups,
        expected_replicas=groups,
        ranks=min(settings.ranks, 2 if groups > 4 else 3),
        timeouts=replace(settings.timeouts, outage_limit_ms=20_000),
        spare_hosts=random.choice((0, 1, groups)),
        watchdog=random.random() < 0.5,
        build_ahead=random.random() < 0.2,
        state_transport=random.choice(("http", "auto", "communicator")),
        lasting_ms=random.choice((1_000, 4_000, 8_000)),
        chaos_ms=min(settings.chaos_ms, 5_000),
        faults=random.choice((1, 2, 3) if only_dead_nics else (2, 4, 6)),
        window=0,
        compute_ms=(100, 300),
    ).but(**kind)
    if not only_dead_nics:
        return settings
    return settings.but(
        only_dead_nics=True,
        equal_start=True,
        join_timeout_ms=2_000,
        delay_ms=(0, 8),
        slow_message_chance=0.0,
        slow_reduction_chance=0.0,
        bad_transfer_chance=0.0,
        wrong_replay_chance=0.0,
    )


def _with_slow_joiners(settings: Settings) -> Settings:
    """Inject only deaths, and stall the downloads of several groups until a holder times out on them."""
    groups = 3 + settings.seed % 2
    slow = settings.but(
        equal_start=False, transfer_ms=(300, 1_500), bad_transfer_chance=0.2, compute_ms=(100, 400)
    )
    slow = slow.but(groups=groups, expected_replicas=groups, ranks=2, min_replicas=1, window=0)
    return slow.but(chaos_ms=4_000, faults=2, slow_message_chance=0.0, only_deaths=True)


def _with_constant_batch(settings: Settings) -> Settings:
    """Enable a constant batch. Half of the faults target protocol events, many of them during a top-up."""
    random = Random(f"batch {settings.seed}")
    batch = pb.BatchPolicy(
        shards=random.randint(1, 9),
        top_up=random.random() < 0.8,
        max_micro_batches=random.choice((0, 0, 1, 3)),
        active_groups=random.choice((0, 0, 1, 2)),
        audit_every=random.choice((0, 1, 4)),
    )
    batch.balance = random.random() < 0.8
    batch.proves = settings.seed % 5 > 0
    batch.proves_idle = settings.seed % 5 == 1
    if random.random() < 0.5:
        first = random.randint(1, 12)
        slow = (f"replica_{random.randrange(settings.groups)}", first, first + random.randint(5, 40), 4.0)
        settings = settings.but(slowdowns=(slow,))
        compute_ms = (5, 15)
    else:
        compute_ms = (5, 50)
    moments = ("top_up", "top_up", "top_up", "block", "vote", "quorum", "fault")
    if (
        random.random() < 0.25
    ):  # The groups wait for each other. Failed fetches leave a micro-batch without a holder.
        batch = pb.BatchPolicy(shards=settings.groups, wait=True)
        moments = ("transfer", *moments[3:])
        settings = settings.but(bad_transfer_chance=0.3, min_replica_size=settings.groups)
    return settings.but(
        batch=batch, window=0, compute_ms=compute_ms, moments=moments, aimed_chance=0.5, faults=12
    )


def _inner_step_ms(step_ms: tuple[int, int], window: int) -> tuple[int, int]:
    """Return a range of inner step times for which a window ends within ``timeout_ms``."""
    return (1, 2 * step_ms[1] // window + 2)


def _with_bad_clocks(settings: Settings) -> Settings:
    """Use either the drift that rule L5 allows with outages up to the limit, or a larger drift without such outages."""
    if settings.seed % 2 == 0:
        timeouts = replace(settings.timeouts, outage_limit_ms=600_000)
        return settings.but(timeouts=timeouts, clock_drift=LARGE_DRIFT)
    timeouts = replace(settings.timeouts, outage_limit_ms=4_000)
    return settings.but(
        timeouts=timeouts,
        clock_drift=SMALL_DRIFT,
        chaos_ms=14_000,
        restart_timeout_ms=0,
        min_replicas=1,
        compute_ms=(5, 40),
        window=0,
        delay_ms=(0, 2),
        slow_message_chance=0.0,
    )


def run_seed(seed: int, profile: str | None = None) -> Report:
    """Run one seed.

    Raises:
        AssertionError: a promise was violated. The message has the replay command, the last events and the cores'
            decision logs.
    """
    try:
        return Simulation(settings_of(seed, profile)).run()
    except AssertionError as error:
        raise AssertionError(explain(seed, profile, str(error))) from error


def explain(seed: int, profile: str | None, sentence: str) -> str:
    """Rerun a failing seed with tracing, and return a report of the failure."""
    simulation = Simulation(settings_of(seed, profile), trace=True)
    try:
        simulation.run()
        again = "the second run did not fail: the code has changed, or the run depends on something other than its seed"
    except AssertionError as error:
        again = str(error)
    trace = simulation.world.trace_lines()[-TRACE_TAIL:]
    lines = [sentence, f"replay: {replay_command(seed, profile)}", *trace, *simulation.stories(), again]
    return "\n".join(lines)


def replay_command(seed: int, profile: str | None) -> str:
    """Return the command that replays a seed with tracing."""
    chosen = f" --profile {profile}" if profile is not None else ""
    return f"PYTHONPATH=tests python -m simulator --seed {seed}{chosen} --trace"
