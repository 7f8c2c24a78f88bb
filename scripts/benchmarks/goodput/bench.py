"""``bench goodput``: tokens committed per second while a group is killed every 20 s, and the cost of single faults.

Each row is one job of three groups on this machine. It runs first undisturbed, then with the same kills as all other rows.
"""

from __future__ import annotations

import time
from argparse import ArgumentParser, Namespace
from dataclasses import asdict
from statistics import median
from typing import Any

from benchmarks.goodput import scenarios
from benchmarks.goodput.account import Part, Strike, corrected, schedule
from benchmarks.goodput.jobs import CHECKPOINT_EVERY, Job, SupervisedGroups, TorchrunRanks
from benchmarks.goodput.launched import LaunchedGroups
from benchmarks.harness.bench import Result, Table, option, table_of
from benchmarks.harness.children import ChildFailed, wait_until
from benchmarks.harness.machine import busy_s, own_s, page_faults
from benchmarks.harness.report import counted, progress
from benchmarks.harness.stage import Stage
from benchmarks.systems.groups import GROUPS, VARIANTS
from benchmarks.systems.workload import Workload

WORKLOAD = Workload(
    widths=(512, 1024, 1024, 1024, 512), batch=32, adam=True, device_time_s=0.12, digest_every=10
)
ROWS = {
    "torchft_plus": "plus",
    "torchft default": "torchft",
    "torchft tuned": "torchft-tuned",
    "torchft tuned, allreduce": "torchft-tuned-allreduce",
    "checkpoint-restart": "",
}
"""Row name -> variant; empty for plain DDP under torchrun."""
LAUNCHED = {"launcher, zygote": [], "launcher, standby": ["--launch.standbys=1"]}
"""Rows run by torchft_plus's launcher, and their overrides. The bench cold-starts the other rows' processes itself."""
SETTLED_STEPS = 10
COMPARE_DEADLINE_S = 60.0
POLL_S = 0.05
"""The supervisor's polling interval."""


def add_options(parser: ArgumentParser) -> None:
    option(parser, "--seconds", 300.0, "duration of the phase with kills")
    option(parser, "--kill-every", 20.0, "seconds between kills")
    option(parser, "--undisturbed-seconds", 60.0, "duration of the phase before the kills")
    option(parser, "--rows", [*ROWS, *LAUNCHED], "jobs to run")
    option(parser, "--scenarios", list(scenarios.SCENARIOS), "single-fault scenarios to run")
    parser.add_argument("--quick", action="store_true", help="20 s with a kill every 8 s; scenarios of 10 s")


def measure(options: Namespace) -> Result:
    if options.quick:
        options.seconds, options.kill_every, options.undisturbed_seconds = 20.0, 8.0, 5.0
    rows: list[dict[str, Any]] = []
    for name in counted(options.rows, "row"):
        variant = VARIANTS.get(ROWS.get(name, ""))
        if variant is not None and variant.system not in options.systems:
            continue
        with Stage(options, ROWS.get(name) or name, variant.system if variant else "torchft_plus") as stage:
            if name in LAUNCHED:
                job = LaunchedGroups(stage, LAUNCHED[name], WORKLOAD)
            elif variant is None:
                job = stage.enter_context(TorchrunRanks(stage.folder / "job", WORKLOAD))
            else:
                job = SupervisedGroups(stage, variant, WORKLOAD)
            rows.append(_Row(name, job, options).run())
        progress(*_cells(rows[-1], rows).values())
    faults = scenarios.measure(options, WORKLOAD)
    settings = {
        "seconds": options.seconds,
        "kill_every_s": options.kill_every,
        "undisturbed_seconds": options.undisturbed_seconds,
        "seed": options.seed,
        "state_bytes": WORKLOAD.state_bytes,
        "tokens_per_batch": WORKLOAD.batch,
        "groups": GROUPS,
    }
    return {"settings": settings, "goodput": {"rows": rows}, "scenarios": faults}


class _Row:
    """One job, undisturbed and disturbed."""

    def __init__(self, name: str, job: Job, options: Namespace) -> None:
        self._name, self._job, self._options = name, job, options
        self._skipped = 0
        self._cores: dict[str, list[float]] = {"own_cores": [], "others_cores": []}

    def run(self) -> dict[str, Any]:
        """Measure. If the job cannot continue, the row says so."""
        options = self._options
        try:
            wait_until(self._settle, f"{self._name} to train with all groups")
            faults_before = page_faults(self._job.pids())
            undisturbed = self._play(options.undisturbed_seconds, [])
            faults = page_faults(self._job.pids()) - faults_before
            strikes = schedule(self._job.names, options.seconds, options.kill_every, options.seed)
            disturbed = self._play(options.seconds, strikes)
            self._compare(disturbed.end)
        except ChildFailed as error:
            return {"name": self._name, "ended_early": str(error)}
        row = {"name": self._name, **self._account(undisturbed, disturbed), **self._cores, "ended_early": ""}
        return row | {"page_faults": faults / max(1, undisturbed.batches(self._job.steps()))}

    def _settle(self) -> bool:
        """Supervise the job. Return whether all groups train together."""
        self._job.tend()
        full = [step for step in self._job.steps() if step.participants == GROUPS]
        return len(full) >= SETTLED_STEPS and all(map(self._job.in_sync, self._job.names))

    def _play(self, seconds: float, strikes: list[Strike]) -> Part:
        """Let it train, and record the machine's load."""
        start = time.monotonic()
        own, busy = own_s(self._job.pids()), busy_s()
        left = list(strikes)
        while (now := time.monotonic()) < start + seconds:
            if left and now >= start + left[0].at_s:
                self._strike(left.pop(0))
            self._job.tend()
            time.sleep(POLL_S)
        part = Part(start, time.monotonic())
        own, busy = own_s(self._job.pids()) - own, busy_s() - busy
        self._cores["own_cores"].append(own / part.seconds)
        self._cores["others_cores"].append(max(0.0, busy - own) / part.seconds)
        return part

    def _strike(self, strike: Strike) -> None:
        in_sync = [name for name in strike.order if self._job.in_sync(name)]
        if len(in_sync) > 1:
            self._job.kill(in_sync[0])
        else:
            self._skipped += 1

    def _compare(self, since: float) -> None:
        """Train until the active groups can be compared, or until the timeout."""
        while time.monotonic() < since + COMPARE_DEADLINE_S and not self._job.compared_since(since):
            self._job.tend()
            time.sleep(POLL_S)

    def _account(self, undisturbed: Part, disturbed: Part) -> dict[str, Any]:
        job, size = self._job, WORKLOAD.batch
        steps = job.steps()
        before = undisturbed.batches(steps) * size / undisturbed.seconds
        rate = disturbed.batches(steps) * size / disturbed.seconds
        share = rate / before if before else 0.0
        absent_s = {until: disturbed.absent_s(job.absences, until) for until in ("in_sync", "ready")}
        digests = job.digests()
        return {
            "undisturbed_tokens_per_s": before,
            "tokens_per_s": rate,
            "share_raw": share,
            "share_corrected": corrected(share, absent_s["in_sync"], GROUPS, disturbed.seconds),
            "share_corrected_restart": corrected(share, absent_s["ready"], GROUPS, disturbed.seconds),
            "absent_s": absent_s,
            "absences": [asdict(absence) for absence in job.absences],
            "kills": len(job.absences),
            "kills_skipped": self._skipped,
            "steps_lost": job.batches_lost(),
            "restarts": job.restarts,
            "own_deaths": job.own_deaths,
            "deaths": job.deaths,
            "total_losses": job.total_losses,
            "digests_differ": digests and digests[0],
            "digests_compared": digests and digests[1],
            "timeline": disturbed.timeline(steps, size),
        }


def tables(result: Result) -> list[Table]:
    rows = result["goodput"]["rows"]
    settings = result["settings"]
    title = (
        f"{settings['groups']} groups, {settings['seconds']:g} s with a kill every {settings['kill_every_s']:g} s,"
        f" state of {settings['state_bytes'] / 1e6:.0f} MB"
    )
    all_tables = [table_of(title, [_cells(row, rows) for row in rows])] if rows else []
    if result["scenarios"]:
        all_tables.append(scenarios.table(result["scenarios"]))
    return all_tables


def _cells(row: dict[str, Any], rows: list[dict[str, Any]]) -> dict[str, object]:
    if row["ended_early"]:
        return {"system": row["name"], "undisturbed tokens/s": row["ended_early"]}
    ours = next((one for one in rows if one["name"] == "torchft_plus" and not one["ended_early"]), None)
    waits = {
        until: [one[until] - one["killed"] for one in row["absences"] if one[until] is not None]
        for until in ("ready", "in_sync")
    }
    compared = row["digests_compared"]
    return {
        "system": row["name"],
        "undisturbed tokens/s": f"{row['undisturbed_tokens_per_s']:.0f}",
        "tokens/s": f"{row['tokens_per_s']:.0f}",
        "of ours": f"{row['tokens_per_s'] / ours['tokens_per_s']:.2f}"
        if ours and ours["tokens_per_s"]
        else "-",
        "share, raw": f"{row['share_raw']:.3f}",
        "share, corrected": f"{row['share_corrected']:.3f}",
        "corrected, restart only": f"{row['share_corrected_restart']:.3f}",
        "kills (skipped)": f"{row['kills']} ({row['kills_skipped']})",
        **{
            f"{until.replace('_', ' ')} s": f"{median(s):.2f} ({max(s):.2f})" if s else "-"
            for until, s in waits.items()
        },
        "batches lost": row["steps_lost"],
        "other exits": row["own_deaths"],
        "total losses": row["total_losses"],
        "digests that differ": f"{row['digests_differ']} of {compared}" if compared is not None else "-",
        "CPU ms a batch": _cpu_ms(row),
        "page faults a batch, undisturbed": f"{row['page_faults']:.0f}" if "page_faults" in row else "-",
        "others' cores": " / ".join(f"{cores:.2f}" for cores in row["others_cores"]),
    }


def _cpu_ms(row: dict[str, Any]) -> str:
    rates = [row["undisturbed_tokens_per_s"], row["tokens_per_s"]]
    return " / ".join(
        f"{1000 * cores * WORKLOAD.batch / rate:.0f}" if rate else "-"
        for cores, rate in zip(row["own_cores"], rates, strict=True)
    )


def failures(result: Result) -> list[str]:
    """Check our invariants. Speed depends on other load, so it is only reported in the table."""
    found: list[str] = []
    for row in result["goodput"]["rows"]:
        if row["ended_early"]:
            found.append(f"{row['name']}: {row['ended_early']}")
        elif (name := row["name"]) in ("torchft_plus", *LAUNCHED):
            found += [f"{name}: {death}" for death in row["deaths"]]
            if row["digests_differ"]:
                found.append(f"{name}: parameters differ after {row['digests_differ']} steps")
            if not row["digests_compared"]:
                found.append(f"{name}: no digests could be compared")
            if row["steps_lost"]:
                found.append(f"{name}: {row['steps_lost']} batches of survivors were lost")
    return found + scenarios.failures(result["scenarios"])


NOTES = [
    f"Three single-process groups train an MLP with AdamW, with a state of {WORKLOAD.state_bytes / 1e6:.0f} MB. A batch "
    f"is {WORKLOAD.batch} rows of synthetic data, and each row counts as a token. A sleep of "
    f"{WORKLOAD.device_time_s * 1000:.0f} ms per step simulates the accelerator, so that two cores suffice for three "
    "groups and a restart. min_replicas is 1.",
    "tokens: only committed steps count, with one batch per contributed gradient. Refused steps do not count, and steps "
    "that were rolled back to a checkpoint count only once they are repeated.",
    "share, raw: tokens/s with kills, divided by the same job's tokens/s before the first kill.",
    "share, corrected: relative to what the available groups could have committed, which is the undisturbed rate x (1 - "
    "absent group-seconds / all group-seconds). A group is absent from its SIGKILL to its next commit. Groups that the "
    "benchmark did not kill are never absent, so a system gets no credit for healthy groups that exit or wait. Restart "
    "only: a group is absent only until the new process has finished its imports and built its model, so joining, "
    "fetching and waiting are charged to the system.",
    "ready s, in sync s: from the SIGKILL until the new process has built its model, and until its first commit; median "
    "(worst).",
    "The rows named launcher run torchft_plus under `torchft-plus run`, which restarts a group from its zygote or a "
    "standby.",
    "Both corrections excuse a system's own slow restarts, so rank the systems by raw tokens/s.",
    "batches lost: batches that training groups computed but never committed; for checkpoint-restart, those that were "
    "rolled back. The batch in progress in a killed or terminated process is not counted.",
    "other exits: processes that exited without being killed by the benchmark. They are restarted immediately. By design, "
    "torchrun restarts the healthy ranks after every kill.",
    "total losses: no remaining group had the state. torchft then restarts from step 0. Its earlier commits still count, as "
    "if restored from a free checkpoint, which favours torchft.",
    "The benchmark restarts a killed process immediately, and reports the exit to our Lighthouse as our launcher does "
    "(torchft has no such report). In checkpoint-restart, torchrun restarts it (monitor interval 0.1 s).",
    f"checkpoint-restart: torchrun --standalone with three ranks of plain DDP over gloo. Every {CHECKPOINT_EVERY} steps a "
    "background thread writes a copy of the state to a file in the page cache (no fsync), which is cheaper than on a "
    "cluster. The undisturbed rate includes these checkpoints. TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 is set, because with "
    "the default of torch 2.13 a restart over gloo finds the addresses of dead ranks in torchrun's store and hangs.",
    "CPU ms a batch: CPU time of the whole job, including its Lighthouse and restarts, undisturbed / with kills. Others' "
    "cores: CPU used by other processes, in the same two phases. If that is high, tokens/s is unreliable, and CPU per "
    "batch is only slightly better.",
    "On one machine, a restart takes CPU from the survivors in every row (three restarts at a time under torchrun), "
    "which would not happen on a cluster. No scheduler has to find a new node. The runs use gloo and no accelerator. "
    "Each row is a single run, so there is no spread.",
]
