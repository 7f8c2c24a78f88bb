"""``bench real-size``: scale models of a kill and a return with Llama 3 8B and 70B, on a fake CUDA that charges assumed rates."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from dataclasses import replace
from statistics import mean
from typing import Any

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ROOT, run_worker
from benchmarks.real_size.models import BUILD_S, DOWNLOAD_GB_S, FAKE_GB_S, MICRO_BATCHES, MODELS, RATES
from benchmarks.rig.bench import ON_RIG
from torchft_plus.tools.goodput.failures import failures_of
from torchft_plus.tools.goodput.recovery import Recovery
from torchft_plus.tools.goodput.scenario import Scenario
from torchft_plus.tools.goodput.study import run_policy

HEARTBEAT_S = 5
SEEDS = 20


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--models", list(MODELS), "configurations to model")


def measure(options: Namespace) -> Result:
    runs = run_worker(ROOT, "real_size", options.scratch, *options.models, prefix=ON_RIG)
    return {"runs": [run | {"goodput": _goodput(run)} for run in runs]}


def _wait_s(run: dict[str, Any]) -> float:
    """What the survivors' steps during the return took beyond their own computation, at real size."""
    later_steps = len(run["return_s"]) - run["steps_to_proof"]
    extra_s = sum(run["return_s"]) - run["steps_to_proof"] * run["absent_s"] - later_steps * run["normal_s"]
    return max(0.0, extra_s) * MODELS[run["model"]].speed


def _goodput(run: dict[str, Any]) -> dict[str, float]:
    """Run the goodput model with this run's stalls. They include the build and the replay, which it would add."""
    real = MODELS[run["model"]]
    scenario = Scenario(
        replicas=real.groups,
        step_s=real.step_s,
        state_gb=3 * real.gradient_gb,
        bandwidth_gbps=8 * DOWNLOAD_GB_S,
        reconfigure_s=BUILD_S,
        apply_share=0.0,
    )
    top_up_s = run["absent_s"] - run["normal_s"]  # The goodput model adds it for a constant batch.
    death_s = (run["kill_s"] - top_up_s) * real.speed - BUILD_S
    join_s = _wait_s(run) + (1 - scenario.reduce_share) * real.step_s - BUILD_S
    recovery = Recovery((death_s,), (death_s + HEARTBEAT_S,), (join_s,))
    ours = scenario
    if run["way"] == "communicator":
        ours = replace(scenario, bandwidth_gbps=8 * FAKE_GB_S["network"])
    columns = {
        "ours, constant batch": ("ours", replace(ours, micro_batches=MICRO_BATCHES)),
        "ours, elastic batch": ("ours", replace(ours, batch="elastic")),
        "torchft-tuned": ("torchft-tuned", scenario),
        "checkpoint": ("checkpoint", scenario),
    }
    return {
        title: mean(
            run_policy(policy, one, failures_of(scenario, seed), recovery, seed).goodput
            for seed in range(SEEDS)
        )
        for title, (policy, one) in columns.items()
    }


def tables(result: Result) -> list[Table]:
    stalls: list[dict[str, object]] = []
    goodput: list[dict[str, object]] = []
    for run in result["runs"]:
        real = MODELS[run["model"]]
        stalls.append(
            {
                "model of": real.title,
                "normal step, s": f"{run['normal_s'] * real.speed:.1f}",
                "kill to next commit, s": f"{run['kill_s'] * real.speed:.1f}",
                "way of the state": run["way"],
                "longest step of the return / normal": f"{max(run['return_s']) / run['normal_s']:.2f}",
                "wait during the return, s": f"{_wait_s(run):.1f}",
                "wait / download": f"{_wait_s(run) / real.download_s:.2f}",
                "fetched twice / state": f"{run['downloaded_bytes'] / run['state_bytes'] - 1:.2f}",
            }
        )
        goodput.append(
            {"model of": real.title} | {name: f"{one:.4f}" for name, one in run["goodput"].items()}
        )
    return [
        table_of("Scale models, not measurements of GPUs: the survivors, converted to real size", stalls),
        table_of("Goodput model with these stalls: a failure an hour, and a restart of 2 minutes", goodput),
        ("The rates that the models assume", ["operation", "rate", "source"], RATES),
    ]


def failures(result: Result) -> list[str]:
    """The worker itself fails if a survivor loses a step."""
    return []


NOTES = [
    "Every figure is a model. Four groups of one rank train 4 MiB of parameters with AdamW and a constant batch. "
    "Computation is a sleep. Rates and memory are scaled by the same factor as the parameters, "
    "and the 70B models run five times as fast as real time.",
    "Staging buffers are scaled less than the state, which overstates pinning. With three donors each keeps two thirds of the "
    "state, whereas 15 would keep less. The fake's own CPU time is part of every step, and its kernels run at the CPU's speed.",
    "The goodput of the other two policies comes from their assumptions in the goodput model, not from a scale model.",
]
