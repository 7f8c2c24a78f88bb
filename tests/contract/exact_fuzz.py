"""Loops with a constant batch, judged bit for bit: with ``exact_sums``, any faults must give the digest of an undisturbed group.

The scripts are those of ``tests/contract``, so the front ends are those of the environment.
"""

import hashlib
import random
from dataclasses import dataclass

from contract_rig import ENVIRONMENT
from test_same_result import Run

KEYS = (
    'launch.max_replicas = 3\nfault_tolerance = {batch = "constant", exact_sums = true, virtual_groups = 4}'
)
OFF_OR_ON = [0, 1]
FEATURES = {
    "plain": {
        "data": ["map", "stream", "running", "buckets"],
        "epochs": [3],
        **dict.fromkeys(["norm", "tokens", "ema", "scaler", "float64"], OFF_OR_ON),
    },
    "trainer": {"data": ["map", "stream", "buckets"], "model": ["language", "classifier"]},
    "accelerate": {"data": ["map", "running", "buckets", "weighted"]},
    "lightning": {"data": ["map", "stream", "weighted"], "model": ["language", "classifier"]},
}
COMMON = {"noise": OFF_OR_ON, "accumulate": [1, 2]}


@dataclass(frozen=True)
class Case:
    """A script's options, and a run of it with faults."""

    recipe: dict
    ranks: int
    disturbed: dict


def draw_faults(draw, accumulate=2):
    """Return arguments of ``Run``: two or three groups, with kills, stragglers and scaling."""
    groups, survivor, scales = draw.choice([2, 3]), draw.randrange(2), draw.random() < 0.4
    victims = [group for group in range(2 if scales else groups) if group != survivor]
    actions = [("kill", group) for group in victims if draw.random() < 0.7]
    actions += [(f"scale {5 - groups}", survivor)] if scales else []
    actions += [("sleep 1", survivor)] if not actions or draw.random() < 0.3 else []
    faults = [(*action, draw.randint(1, 4), draw.randint(1, accumulate)) for action in actions]
    return {"groups": groups, "faults": faults} | ({"slow": draw.randrange(2)} if draw.random() < 0.3 else {})


def draw_case(seed):
    draw = random.Random(seed)
    name = "plain" if ENVIRONMENT == "own" else draw.choice(["trainer", "accelerate", "lightning"])
    recipe = {feature: draw.choice(values) for feature, values in (FEATURES[name] | COMMON).items()}
    if name != "plain":
        recipe |= {"script": "same_result_job.py", "framework": name}
    return Case(recipe, draw.choice([1, 1, 2]), draw_faults(draw, recipe["accumulate"]))


def digest(run):
    """Return a digest of all that the groups have saved, and of the losses that they have logged."""
    assert run.status == 0 and run.results, run
    assert len(list(run.folder.glob("fault-*"))) == len(run.options.get("faults", [])), run
    saved = {b"".join(one.numpy().tobytes() for one in result.values()) for result in run.results}
    losses = sorted({(row["step"], repr(row["loss"])) for row in run.steps})
    return hashlib.sha256(repr((sorted(saved), losses)).encode()).hexdigest()


def play(case, folder):
    """Return the digests of one undisturbed group, and of the run with faults."""
    options = {"ranks": case.ranks, "keys": KEYS, **case.recipe}
    calm = Run(folder / "calm", groups=1, **options)
    return digest(calm), digest(Run(folder / "disturbed", **case.disturbed, **options))
