"""``bench convergence``: the loss after the same number of tokens, with and without kills."""

from __future__ import annotations

import queue
import random
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict, dataclass, field
from itertools import product
from statistics import mean
from typing import Any

from benchmarks.harness import plots
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ChildFailed, Worker, wait_until
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage

GROUPS = 4
SYNC_EVERY = 20
STEP_S = 0.05
"""Minimum inner step time, so that four groups fit on two cores and kills land at comparable points."""
TOKENS_PER_BATCH = 8 * 64
VALIDATE_EVERY = 80
RUN_DEADLINE_S, END_S = 900.0, 10.0
POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class Mode:
    """How the groups train."""

    title: str
    sync_every: int
    kills: bool
    constant: bool = False


MODES = {
    "steps": Mode("data-parallel, undisturbed", 1, False),
    "diloco": Mode("DiLoCo, undisturbed", SYNC_EVERY, False),
    "diloco-kills": Mode("DiLoCo, kills", SYNC_EVERY, True),
    "steps-kills": Mode("data-parallel, kills", 1, True),
    "constant": Mode("constant batch, undisturbed", 1, False, True),
    "constant-kills": Mode("constant batch, kills", 1, True, True),
}


@dataclass(slots=True)
class Run:
    """The result of a run."""

    mode: str
    seed: int
    kills: int = 0
    seconds: float = 0.0
    batches: int = 0
    commits: int = 0
    lost: int = 0
    """Inner steps wasted by surviving processes."""
    losses: dict[int, float] = field(default_factory=dict[int, float])
    """Committed batches of all groups -> loss on held-out text."""
    contributors: dict[int, int] = field(default_factory=dict[int, int])
    """Committed batches -> contributing groups in the last commit before that point."""

    @property
    def final(self) -> float:
        """Loss at the end."""
        return self.losses[max(self.losses)]


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--seed", 1, "the first seed")
    option(parser, "--seeds", 3, "number of seeds")
    option(parser, "--modes", list(MODES), "how the groups train")
    option(parser, "--batches", 4000, "total batches of all groups")
    option(parser, "--step-s", STEP_S, "minimum step time in seconds")
    option(parser, "--kill-every", 12.0, "seconds between kills")
    parser.add_argument("--quick", action="store_true", help="one seed and a twentieth of the tokens")


def measure(options: Namespace) -> Result:
    if options.quick:
        options.seeds, options.batches = 1, options.batches // 20
    runs: list[dict[str, Any]] = []
    seeds = range(options.seed, options.seed + options.seeds)
    for seed, name in counted(product(seeds, options.modes), "run"):
        with Stage(options, f"{name}-{seed}") as stage:
            run = _Job(name, seed, stage, options).run()
        runs.append({**asdict(run), "final": run.final})
        progress(*_row(name, runs[-1:]).values())
    result = {"runs": runs, "batches": options.batches, "kill_every_s": options.kill_every}
    if plots.available():
        plots.save(draw(result), options.out / "convergence.png")
    return result


class _Job:
    """Four groups of one mode."""

    def __init__(self, mode: str, seed: int, stage: Stage, options: Namespace) -> None:
        self._mode, self._stage, self._options = MODES[mode], stage, options
        self._seed = seed
        self._chance = random.Random(seed)
        self._result = Run(mode, seed)
        self._workers: dict[str, Worker] = {}
        self._lines: queue.SimpleQueue[tuple[str, int, dict[str, Any]]] = queue.SimpleQueue()
        self._lives = dict.fromkeys((f"replica_{share}" for share in range(GROUPS)), 0)
        self._in_sync: set[str] = set()
        """Groups whose current process reported a commit."""
        self._lost: dict[tuple[str, int], int] = {}
        _, self._address = stage.lighthouse(1, GROUPS)

    def run(self) -> Run:
        """Train to the end of the budget.

        Raises:
            ChildFailed: a group exited unexpectedly, or the run timed out.
        """
        for name in self._lives:
            self._start(name)
        wait_until(lambda: self._take() or self._in_sync, "the first commit", self._workers.values())
        began = time.monotonic()
        due = began + self._options.kill_every
        ended: float | None = None
        while ended is None or (time.monotonic() < ended + END_S and self._in_sync):
            if time.monotonic() > began + RUN_DEADLINE_S:
                raise ChildFailed(
                    f"the run did not finish within {RUN_DEADLINE_S:g} s, see {self._stage.folder}"
                )
            if self._take() and ended is None:
                ended = time.monotonic()
                self._result.seconds = ended - began
            if self._mode.kills and ended is None and time.monotonic() >= due and len(self._in_sync) > 1:
                self._kill(self._chance.choice(sorted(self._in_sync)))
                due += self._options.kill_every
            for name, worker in self._workers.items():
                if not worker.alive and ended is None:
                    raise ChildFailed(f"{name} ended by itself, see {worker.log}")
        self._result.lost = sum(self._lost.values())
        return self._result

    def _take(self) -> bool:
        """Handle a worker's line; True if it finished."""
        try:
            name, life, line = self._lines.get(timeout=POLL_S)
        except queue.Empty:
            return False
        if life != self._lives[name]:
            return False
        self._lost[name, life] = line["refused"]
        if line.get("ended"):
            self._in_sync.discard(name)
            return True
        self._in_sync.add(name)
        result, batches = self._result, line["batches"]
        result.commits += batches not in result.contributors
        result.contributors[batches] = line["contributors"]
        result.batches = max(result.batches, batches)
        if "loss" in line:
            result.losses[batches] = line["loss"]
        return False

    def _kill(self, name: str) -> None:
        worker = self._workers[name]
        worker.process.kill()
        worker.end()
        self._result.kills += 1
        self._in_sync.discard(name)
        self._start(name)

    def _start(self, name: str) -> None:
        self._lives[name] += 1
        life = self._lives[name]
        worker = self._stage.worker(
            name, "convergence.worker", lambda line: self._lines.put((name, life, line))
        )
        self._workers[name] = worker
        worker.send(
            seed=self._seed,
            share=int(name.rsplit("_", 1)[1]),
            lighthouse=self._address,
            budget=self._options.batches,
            step_s=self._options.step_s,
            sync_every=self._mode.sync_every,
            shards=GROUPS * self._mode.constant,
            validate_every=VALIDATE_EVERY,
        )


def tables(result: Result) -> list[Table]:
    seeds = len({run["seed"] for run in result["runs"]})
    rows = [_row(name, runs) for name, runs in _by_mode(result).items()]
    return [table_of(f"Loss on held-out text after the same number of tokens, {seeds} seeds", rows)]


def _row(name: str, runs: list[Result]) -> dict[str, object]:
    finals = [run["final"] for run in runs]
    return {
        "mode": MODES[name].title,
        "loss, mean": f"{mean(finals):.4f}",
        "range": f"{min(finals):.4f} to {max(finals):.4f}",
        "tokens": f"{mean(run['batches'] for run in runs) * TOKENS_PER_BATCH / 1e6:.2f} M",
        "commits": ", ".join(str(run["commits"]) for run in runs),
        "kills": ", ".join(str(run["kills"]) for run in runs),
        "inner steps lost": sum(run["lost"] for run in runs),
        "seconds": ", ".join(f"{run['seconds']:.0f}" for run in runs),
    }


def failures(result: Result) -> list[str]:
    """Survivors must lose nothing."""
    return [
        f"{MODES[run['mode']].title}, seed {run['seed']}: {run['lost']} inner steps lost"
        for run in result["runs"]
        if run["lost"]
    ]


def draw(result: Result) -> Any:
    """Curves (mean over the seeds, with their range), and participants below."""
    drawn = plots.figure(8, 6)
    above, below = drawn.subplots(2, 1, sharex=True, height_ratios=[3, 1])
    for name, runs in _by_mode(result).items():
        grid = [VALIDATE_EVERY * n for n in range(1, result["batches"] // VALIDATE_EVERY + 1)]
        curves = [[_at(run["losses"], at) for at in grid] for run in runs]
        tokens = [at * TOKENS_PER_BATCH / 1e6 for at in grid]
        columns = list(zip(*curves, strict=True))
        (line,) = above.plot(tokens, [mean(c) for c in columns], label=MODES[name].title, linewidth=1.2)
        above.fill_between(
            tokens, [min(c) for c in columns], [max(c) for c in columns], alpha=0.2, color=line.get_color()
        )
        if MODES[name].kills:
            points = sorted((int(at), count) for at, count in runs[0]["contributors"].items())
            below.step(
                [at * TOKENS_PER_BATCH / 1e6 for at, _ in points],
                [count for _, count in points],
                where="pre",
                linewidth=1,
                color=line.get_color(),
            )
    above.set_ylabel("loss on held-out text")
    above.legend()
    above.grid(alpha=0.3)
    below.set_ylabel("participants")
    below.set_ylim(0, GROUPS + 0.5)
    below.set_xlabel("million tokens, all groups together")
    return drawn


def _by_mode(result: Result) -> dict[str, list[dict[str, Any]]]:
    return {
        name: [run for run in result["runs"] if run["mode"] == name]
        for name in MODES
        if any(run["mode"] == name for run in result["runs"])
    }


def _at(losses: dict[Any, float], at: int) -> float:
    """Interpolate the curve at a number of batches."""
    points = sorted((int(key), value) for key, value in losses.items())
    before = [p for p in points if p[0] <= at] or points[:1]
    after = [p for p in points if p[0] >= at] or points[-1:]
    (x0, y0), (x1, y1) = before[-1], after[0]
    return y0 if x1 == x0 else y0 + (y1 - y0) * (at - x0) / (x1 - x0)


NOTES = [
    f"{GROUPS} single-process groups train a 2-layer transformer on generated text (titan/assets.py), with bytes as "
    f"tokens. An inner step takes at least {STEP_S * 1000:.0f} ms. DiLoCo synchronises every {SYNC_EVERY} steps.",
    "the same tokens: a run ends when the groups together have committed the token budget, so smaller batches take more "
    "steps.",
    "loss: measured with the shared parameters (for DiLoCo, right after a sync), always on the same 64 pieces of "
    "held-out text.",
    "kills: SIGKILL of a random training group. It is restarted immediately, fetches the state from the others and "
    "continues.",
    "inner steps lost: steps that surviving processes computed but never committed.",
]
