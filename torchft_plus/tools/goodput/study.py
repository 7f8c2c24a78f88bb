"""Runs a scenario for all seeds and policies."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from torchft_plus.tools.goodput.checkpoint import run_checkpoint
from torchft_plus.tools.goodput.failures import Failure, failures_of
from torchft_plus.tools.goodput.ledger import Account
from torchft_plus.tools.goodput.ours import Ours
from torchft_plus.tools.goodput.recovery import TRIALS, Recovery, recovery_of
from torchft_plus.tools.goodput.rollback import WAYS, run_rollback
from torchft_plus.tools.goodput.scenario import Scenario
from torchft_plus.tools.goodput.torchft import DEFAULT, TUNED, Torchft


@dataclass(frozen=True, slots=True)
class Study:
    """A scenario and its results, with one account per policy and seed."""

    scenario: Scenario
    seeds: int
    first_seed: int
    recovery: Recovery
    accounts: dict[str, tuple[Account, ...]]


def run_study(
    scenario: Scenario,
    policies: Sequence[str],
    seeds: int,
    *,
    first_seed: int = 0,
    trials: int = TRIALS,
    follow: Callable[[range], Iterable[int]] = iter,
) -> Study:
    """Run every seed under every policy; all policies meet the same failures.

    Args:
        trials: the measured deaths of each kind from which "ours" draws its recovery times.
        follow: wraps the iteration over the seeds, for example in a progress bar.
    """
    wanted = "ours" in policies
    recovery = recovery_of(scenario.replicas, trials) if wanted else Recovery((), (), ())
    accounts: dict[str, list[Account]] = {policy: [] for policy in policies}
    for seed in follow(range(first_seed, first_seed + seeds)):
        failures = failures_of(scenario, seed)
        for policy in policies:
            accounts[policy].append(run_policy(policy, scenario, failures, recovery, seed))
    return Study(
        scenario, seeds, first_seed, recovery, {policy: tuple(rows) for policy, rows in accounts.items()}
    )


def run_policy(
    policy: str, scenario: Scenario, failures: Sequence[Failure], recovery: Recovery, seed: int
) -> Account:
    """One run under one policy."""
    match policy:
        case "ours":
            return Ours(scenario, recovery, seed).run(failures)
        case "torchft":
            return Torchft(scenario, DEFAULT).run(failures)
        case "torchft-tuned":
            return Torchft(scenario, TUNED).run(failures)
        case "checkpoint":
            return run_checkpoint(scenario, failures)
        case "elastic" | "cloud-async" | "controller":
            return run_rollback(scenario, WAYS[policy](scenario), failures)
        case _:
            raise ValueError(f"unknown policy {policy!r}")
