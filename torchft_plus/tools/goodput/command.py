"""``torchft-plus simulate``."""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import track

from lighthouse.common import strict_paths
from lighthouse.common.command_line import GOOD, PROGRAM, STATUSES, Parser
from lighthouse.tools import Command
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.tools.goodput.plot import draw_png, draw_svg
from torchft_plus.tools.goodput.recovery import TRIALS
from torchft_plus.tools.goodput.report import as_json, as_text
from torchft_plus.tools.goodput.run_batch import batch_of
from torchft_plus.tools.goodput.scenario import BATCHES, POLICIES, PRESETS, Scenario
from torchft_plus.tools.goodput.study import Study, run_study

UNITS_S = {"s": 1, "m": 60, "h": 3_600, "d": 86_400}

_DESCRIPTION = """\
Estimate goodput at a given failure rate. Compares this system with torchft-like policies, restarts from checkpoints
(at full size, elastic, or from cloud storage), and a single controller that rolls back to a snapshot.
Goodput is the committed samples, divided by those of a run without failures in which all groups compute.
A run file gives the groups and the batch. It overrides the preset, and flags override both.
The results come from a model. docs/benchmarks.md describes its assumptions.
"""


def _simulate(options: argparse.Namespace) -> int:
    policies = _policies(options.policy)
    for name, least in (("seeds", 1), ("first_seed", 0), ("trials", 1)):
        if getattr(options, name) < least:
            raise ConfigError(f"{name} is {getattr(options, name)}: give at least {least}")
    scenario = _scenario(options)
    if options.out is not None and strict_paths.exists(options.out) and not strict_paths.is_dir(options.out):
        raise ConfigError(f"--out: {options.out} is not a folder: name one, or leave it out")
    console = Console(stderr=True)
    follow = partial(
        track, description="seeds", console=console, transient=True, disable=not console.is_terminal
    )
    study = run_study(
        scenario, policies, options.seeds, first_seed=options.first_seed, trials=options.trials, follow=follow
    )
    print(json.dumps(as_json(study)) + "\n" if options.json else as_text(study), end="")
    try:
        if options.out is not None:
            print(_write(study, options.out), file=sys.stderr if options.json else sys.stdout)
    except OSError as error:
        raise ConfigError(f"--out: {error}") from error
    return GOOD


def _parser() -> Parser:
    presets = "".join(f"\n  {name}: {preset.about}" for name, preset in PRESETS.items())
    parser = Parser(
        "simulate", _DESCRIPTION, f"presets:{presets}\n\n{STATUSES}", argument_default=argparse.SUPPRESS
    )
    parser.add_argument(
        "--json", action="store_true", default=False, help="print each seed's results as JSON"
    )
    parser.add_argument("file", type=Path, nargs="?", default=None, metavar="FILE", help="a run file (TOML)")
    default = Scenario()
    parser.add_argument("--preset", choices=list(PRESETS), default=None, help="start from a known cluster")
    parser.add_argument("--policy", default=",".join(POLICIES), help="comma-separated; default: %(default)s")
    parser.add_argument("--seeds", type=int, default=20, help="runs, each with its own failures; default: 20")
    parser.add_argument("--first-seed", type=int, default=0, help="the first random seed; default: 0")
    parser.add_argument(
        "--trials",
        type=int,
        default=TRIALS,
        help="how many measured failures of each kind give our recovery times; default: all %(default)s",
    )
    parser.add_argument("--out", type=Path, default=None, help="folder for table, JSON and plot")
    parser.add_argument(
        "--replicas", type=int, help=f"replica groups, including spares; default: {default.replicas}"
    )
    parser.add_argument(
        "--batch",
        choices=BATCHES,
        help="our batch mode; default: constant",
    )
    parser.add_argument("--micro-batches", type=float, help="micro-batches of a group in a step; default: 1")
    parser.add_argument("--spares", type=int, help="how many of the groups are hot spares; default: 0")
    parser.add_argument(
        "--min-replicas", type=int, help="the fewest of our groups that take a step; default: 1"
    )
    parser.add_argument("--hours", type=float, help=f"length of the run; default: {default.hours:g}")
    parser.add_argument(
        "--mtbf",
        type=_seconds,
        dest="mtbf_s",
        help='mean time between failures of the whole cluster at full strength, as "180s", "3.1h", "2d" or "never"; '
        "for one group's MTBF, pass it divided by --replicas; default: 1h",
    )
    parser.add_argument(
        "--regular",
        action=argparse.BooleanOptionalAction,
        help="failures at equal intervals, not at random times",
    )
    for name, what in (
        ("step-seconds", "step time without failures, with all its micro-batches"),
        ("restart-seconds", "time from a failure until the restarted process has built its model"),
        ("reconfigure-seconds", "time to set up communicators (ours and torchft-like)"),
        ("snapshot-seconds", "the pause for a copy of the state into host memory"),
        ("lighthouse-restart-seconds", "time to restart a failed Lighthouse"),
    ):
        field = name.replace("-seconds", "_s").replace("-", "_")
        parser.add_argument(
            f"--{name}", type=float, dest=field, help=f"{what}; default: {getattr(default, field):g}"
        )
    for name, what in (
        ("state-gb", "size of a group's state"),
        ("bandwidth-gbps", "gigabits per second at which a group reads a state"),
        ("cloud-gbps", "gigabits per second to and from cloud storage, for a whole state"),
        ("checkpoint-minutes", "interval between checkpoints"),
        ("silent-share", "share of failures that only a heartbeat timeout detects"),
        ("reduce-share", "share of a step spent in the reduction after the backward pass"),
        ("apply-share", "share of a step spent in the optimizer"),
    ):
        shown = getattr(default, name.replace("-", "_"))
        parser.add_argument(f"--{name}", type=float, help=f"{what}; default: {shown:g}")
    parser.add_argument(
        "--sync-every", type=int, help="steps between averages, torchft-like policies; default: 1"
    )
    parser.add_argument(
        "--window-loss",
        choices=["any", "sync"],
        help="with --sync-every: a failure costs the window at any time (default), or in its sync only",
    )
    parser.add_argument(
        "--lighthouse-mtbf", type=_seconds, dest="lighthouse_mtbf_s", help="as --mtbf; default: never"
    )
    return parser


def _seconds(text: str) -> float:
    """Parse a duration with a unit, such as "5m", into seconds."""
    if text == "never":
        return math.inf
    try:
        value = float(text[:-1]) * UNITS_S[text[-1:]]
    except (ValueError, KeyError):
        raise argparse.ArgumentTypeError(
            f'{text!r} is not a time: write "180s", "5m", "3.1h", "2d" or "never"'
        ) from None
    if not value > 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a time: give more than 0")
    return value


def _policies(text: str) -> list[str]:
    policies = list(dict.fromkeys(word.strip() for word in text.split(",") if word.strip()))
    unknown = [policy for policy in policies if policy not in POLICIES]
    if unknown or not policies:
        raise ConfigError(f"--policy is {text!r}: choose from {', '.join(POLICIES)}")
    return policies


def _scenario(options: argparse.Namespace) -> Scenario:
    values: dict[str, Any] = dict(PRESETS[options.preset].values) if options.preset is not None else {}
    if options.file is not None:
        values |= _values_of(RunFile.load(options.file, environment=os.environ))
    if "micro_batches" in options or getattr(options, "spares", 0):
        values["batch"] = "constant"
    known = Scenario.__dataclass_fields__
    values.update({name: value for name, value in vars(options).items() if name in known})
    return Scenario(**values)


def _values_of(run: RunFile) -> dict[str, Any]:
    """Return the fields of a ``Scenario`` that the run file decides."""
    if (batch := batch_of(run)) is None:
        raise ConfigError(f"{run.path} does not set fault_tolerance.enable: set it, or leave the file out")
    if batch.assumption:
        print(
            f"{PROGRAM}: warning: {batch.assumption} --batch and --micro-batches override that.",
            file=sys.stderr,
        )
    sharing = batch.sharing
    return {
        "replicas": sharing.groups,
        "batch": sharing.batch,
        "micro_batches": sharing.num_microbatches / sharing.active,
        "spares": sharing.spares,
        "max_micro_batches": sharing.max_micro_batches,
        "recomputes": run.fault_tolerance.batching.on_death == "recompute",
        "min_replicas": sharing.min_groups,
        # TorchTitan opens the proof's data in between.
        "idle_steps": 2 if run.launch.front_end is TORCHTITAN else 1,
        "sync_every": run.fault_tolerance.steps_per_commit,
    }


def _write(study: Study, folder: Path) -> str:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "goodput.txt").write_text(as_text(study), encoding="utf-8")
    (folder / "goodput.json").write_text(json.dumps(as_json(study), indent=1) + "\n", encoding="utf-8")
    (folder / "goodput.svg").write_text(draw_svg(study), encoding="utf-8")
    png = (
        ", goodput.png"
        if draw_png(study, folder / "goodput.png")
        else " (for a PNG as well: pip install 'torchft-plus[plots]')"
    )
    return f"\n{folder}: goodput.txt, goodput.json, goodput.svg{png}"


COMMANDS = {
    "simulate": Command(
        "estimate goodput at a failure rate, compared with other approaches", _parser, _simulate
    )
}
