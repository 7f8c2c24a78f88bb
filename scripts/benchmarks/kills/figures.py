"""The measured and the modelled goodput of a job of ``bench kills``. Pure."""

from __future__ import annotations

from itertools import pairwise
from statistics import mean

from benchmarks.harness.bench import Result
from torchft_plus.tools.goodput.failures import Failure
from torchft_plus.tools.goodput.recovery import Recovery
from torchft_plus.tools.goodput.scenario import Scenario
from torchft_plus.tools.goodput.study import run_policy

POLICIES = {"torchft_plus": "ours", "torchft": "torchft-tuned", "torchrun": "checkpoint"}
RETURN_STEPS = 10
"""A return is over this many sleeps of a step after the restart."""


def normal_step_s(result: Result, name: str) -> float:
    """Return the mean time of the steps that no kill or return has touched."""
    settings = result["settings"]
    disturbed_s = settings["restart_s"] + RETURN_STEPS * settings["step_s"]
    steps = list(pairwise([0.0, *result["jobs"][name]["ends_s"]]))
    calm = [
        (begin, end)
        for begin, end in steps
        if not any(at_s < end and begin < at_s + disturbed_s for at_s, _ in result["kills"])
    ]
    return mean(end - begin for begin, end in calm or steps[:1])


def measured(result: Result, name: str) -> float:
    """Return the committed batches, over those that all groups and spares would compute in normal steps."""
    job = result["jobs"][name]
    groups = result["settings"]["groups"] + job["spares"]
    return job["batches"] * normal_step_s(result, name) / (groups * job["ends_s"][-1])


def modelled(result: Result, name: str) -> float:
    """Return what ``simulate``'s model gives for the same kills. Of the run, it knows only the length and a normal step."""
    settings = result["settings"]
    job = result["jobs"][name]
    step_s = normal_step_s(result, name)
    scenario = Scenario(
        replicas=settings["groups"] + job["spares"],
        hours=job["ends_s"][-1] / 3_600,
        step_s=step_s,
        restart_s=settings["restart_s"],
        state_gb=0.0,
        checkpoint_minutes=settings["checkpoint_every"] * step_s / 60,
        reduce_share=max(0.0, 1 - settings["step_s"] / step_s),
        batch=job["batch"],
        micro_batches=job["micro_batches"],
        spares=job["spares"],
    )
    failures = [Failure(at_s, group) for at_s, group in result["kills"]]
    return run_policy(POLICIES[job["system"]], scenario, failures, Recovery(**result["recovery"]), 0).goodput
