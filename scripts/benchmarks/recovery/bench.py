"""``bench recovery``: the cost to the survivors when one of three replica groups is killed.

Each variant runs three groups of one rank with steps of about 40 ms. A random one is killed at a random moment; when the
survivors have resumed, it is restarted; when all three step together, the next one is killed.
"""

from __future__ import annotations

import random
import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict, dataclass

from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ChildFailed, wait_until
from benchmarks.harness.figures import summarize
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage
from benchmarks.systems.groups import GROUPS, VARIANTS, Groups
from benchmarks.systems.journal import Journal
from benchmarks.systems.workload import Workload

MIN_REPLICAS = 2
SETTLED_COMMITS = 20
"""Commits with all groups before the next kill."""
AFTER_COMMITS = 10
"""Commits to observe of a survivor after a kill, or of the returning group."""
KILL_WINDOW_S = 0.2
"""Kills occur at a random time in this window, a few steps long."""


@dataclass(frozen=True, slots=True)
class Kill:
    """One kill, in seconds and steps."""

    victim: str
    normal_step_s: float
    stall_s: float | None
    """The survivors' longest gap between commits minus a normal step; None if none survived."""
    survivors_died: int
    steps_lost: int
    """Survivors' uncommitted attempts before they resumed."""
    restart_to_commit_s: float
    rejoin_stall_s: float | None
    """The same gap, from the restart until the returning group has committed a few steps."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--kills", 10, "kills per variant")
    option(parser, "--variants", list(VARIANTS), "systems and their settings")


def measure(options: Namespace) -> Result:
    names = [name for name in options.variants if VARIANTS[name].system in options.systems]
    return {"variants": [_run(name, options) for name in counted(names, "variant")]}


def _run(name: str, options: Namespace) -> Result:
    """Start all groups, and run the kills while the job can continue."""
    variant, chance = VARIANTS[name], random.Random(options.seed)
    result: Result = {"variant": name, "title": variant.title, "kills": [], "ended_early": ""}
    with Stage(options, name, variant.system) as stage:
        groups = Groups(stage, variant, MIN_REPLICAS, Workload())
        groups.start_missing()
        try:
            for _ in range(options.kills):
                groups.journal.wait(groups.workers.values(), time.monotonic(), SETTLED_COMMITS, GROUPS)
                result["kills"].append(asdict(_kill(groups, chance)))
        except ChildFailed as error:
            result["ended_early"] = str(error)
        result["steps_that_differ"], result["steps_compared"] = groups.journal.disagreements()
    progress(*_line(result).values())
    return result


def _kill(groups: Groups, chance: random.Random) -> Kill:
    victim, journal = chance.choice(groups.names), groups.journal
    survivors = [name for name in groups.names if name != victim]
    time.sleep(chance.uniform(0.0, KILL_WINDOW_S))
    killed = time.monotonic()
    groups.kill(victim)
    wait_until(
        lambda: all(
            len(journal.commits(one, killed)) >= AFTER_COMMITS for one in filter(groups.alive, survivors)
        ),
        f"the survivors of {victim} to resume, see {groups.stage.folder}",
    )
    left = list(filter(groups.alive, survivors))
    normal = {one: journal.normal_step_s(one, killed) for one in survivors}

    def stall_s(since: float) -> float | None:
        now = time.monotonic()
        return max((journal.longest_gap_s(one, since, now) - normal[one] for one in left), default=None)

    stall = stall_s(killed)
    lost = sum(not attempt.committed for one in left for attempt in journal.since(one, killed))
    if not left:
        groups.journal = Journal()  # The job starts from step 0, so nothing before can be compared.
    restarted = time.monotonic()
    back = groups.start_missing()
    groups.journal.wait(groups.workers.values(), restarted, AFTER_COMMITS, GROUPS)
    first = max(groups.journal.commits(name, restarted, GROUPS)[0].time for name in back)
    died = len(survivors) - len(left)
    return Kill(victim, max(normal.values()), stall, died, lost, first - restarted, stall_s(restarted))


def tables(result: Result) -> list[Table]:
    return [
        table_of(
            "One of three groups is killed: median [minimum..maximum]", list(map(_line, result["variants"]))
        )
    ]


def failures(result: Result) -> list[str]:
    """A message for each variant that could not finish."""
    return [f"{one['title']}: {one['ended_early']}" for one in result["variants"] if one["ended_early"]]


def _line(result: Result) -> dict[str, object]:
    kills = result["kills"]
    died = sum(kill["survivors_died"] > 0 for kill in kills)
    return {
        "variant": result["title"],
        "kills": len(kills),
        "stall s": _span([kill["stall_s"] for kill in kills]),
        "survivors crashed": f"in {died} of {len(kills)} kills",
        "steps lost": sum(kill["steps_lost"] for kill in kills),
        "rejoin stall s": _span([kill["rejoin_stall_s"] for kill in kills]),
        "start to commit s": _span([kill["restart_to_commit_s"] for kill in kills]),
        "steps that differ": f"{result['steps_that_differ']} of {result['steps_compared']}",
    }


def _span(values: list[float | None]) -> str:
    known = [value for value in values if value is not None]
    if not known:
        return "-"
    one = summarize(known)
    return f"{one.median:.3f} [{one.least:.3f}..{one.most:.3f}]"


NOTES = [
    "stall: the longest gap between two commits of a survivor around the kill, minus its normal step time, for the worst "
    "survivor of each kill; median [min..max].",
    "steps lost: iterations of a survivor's loop that were computed but not committed.",
    "rejoin stall: the same gap while the killed group rejoins. Start to commit: from its restart to its first commit "
    "with all groups.",
    "steps that differ: among the committed steps that could be compared, those after which two groups held different "
    "parameters (CRC-32).",
    "With torchft's DDP, a kill often crashes the survivors too. The variant with one manager.allreduce per step shows "
    "how long survivors wait when they do not crash. Tuned: heartbeat_timeout 1000, tick 20, join_timeout 10000, "
    "heartbeats every 50 ms, process group timeout 5 s.",
    "In every variant, the killed group is restarted only after the survivors have resumed.",
]
