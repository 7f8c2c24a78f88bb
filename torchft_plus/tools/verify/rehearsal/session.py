"""The runs of a rehearsal: a few steps of the stock job, and then the job itself."""

from __future__ import annotations

import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

from rich.console import Console
from torch.distributed import TCPStore

from lighthouse.common import strict_paths
from lighthouse.common.addresses import is_wildcard
from lighthouse.common.deadlines import START_S
from torchft_plus.core.communicators.stores import serve_store
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.paths import escape
from torchft_plus.core.launch.compared.results import Results
from torchft_plus.core.launch.host.rank_environment import rank_command
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import local_host
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.launch.verdict import Verdict, verdict_of
from torchft_plus.core.process.recorder_notes import COMPARED_STEPS, NOTES, VARIABLE, RecorderSettings
from torchft_plus.core.recording import channel
from torchft_plus.tools.runs.check import check
from torchft_plus.tools.runs.run import folder_of, supervise
from torchft_plus.tools.verify.claims import LEFT_OUT, NO_STOCK_JOB
from torchft_plus.tools.verify.rehearsal import one_job
from torchft_plus.tools.verify.rehearsal.measurements import Memory, usual_step_s
from torchft_plus.tools.verify.rehearsal.report import StockTiming, conclude
from torchft_plus.tools.verify.rehearsal.stages import Stages, StockWatch
from torchft_plus.tools.verify.steps import Agreement, compare_steps
from torchft_plus.tools.verify.stock_job import has_stock_job, stock_groups, with_stock_command
from torchft_plus.tools.verify.training_trace import TrainingTrace, read_notes, trace_of

REPORT_FILE = "rehearsal.txt"


def rehearse(run: RunFile, environment: Mapping[str, str], console: Console) -> Verdict:
    """Rehearse the job, and print the report. Raises ConfigError if it cannot start."""
    expanded = for_launcher(run, environment)
    check(expanded, thorough=False)
    folder = folder_of(expanded)
    results = Results(expanded)
    run = replace(run, launch=replace(run.launch, folder=escape(str(folder))), chaos=(), warnings=())
    limit_s = 3 * run.fault_tolerance.busy_timeout_ms / 1000
    stock = _StockJob(run, folder)
    if stock.timing.blocker:
        console.out(f"This rehearsal makes no comparison: {stock.timing.blocker}.", highlight=False)
    else:
        console.out("Running a few steps of the stock job.", highlight=False)
        stock.start(environment, limit_s)
    if stock.signal_status:
        message = "A signal has ended the rehearsal."
        return Verdict(exit_code=stock.signal_status, message=message, folder=folder, summary={})
    stages = Stages(run.replica_ids, limit_s, run.launch.ranks_per_replica)
    summary = supervise(stock.our_run(), environment, console, stages)
    if summary is not None and summary.finished:
        stages.end_with_job()
    steps = stock.compare()
    outcome, report = conclude(run, stages, summary, stock.timing, steps)
    # A refusal, as of a folder that another launch is using, says nothing about how the job survives faults.
    was_refused = summary is not None and summary.is_refused_start and not summary.halted_for
    finding = None if was_refused else outcome.finding(equals_stock=steps.covers_training)
    for line in results.store(finding, "a rehearsal", stages.measurements.programs):
        console.out(line, highlight=False)
    try:
        (folder / REPORT_FILE).write_text(report + "\n", encoding="utf-8")
        heading = f"The rehearsal's report, also in {folder / REPORT_FILE}:"
    except OSError as error:
        heading = f"The rehearsal's report, which cannot be written to the run folder ({error.strerror}):"
    console.out(f"\n{heading}\n\n{report}", highlight=False)
    return replace(verdict_of(summary, folder), exit_code=int(outcome), message=report.splitlines()[-1])


def _blocker_to_stock(run: RunFile, folder: Path) -> str:
    if not run.launch.compare_with_stock:
        return LEFT_OUT
    if not run.launch.cluster.traits.serves_several_runs:
        return (
            f"the hosts of the backend {run.launch.cluster.backend} serve only one run."
            " Compare a smaller copy of the job with torchft-plus verify on one machine"
        )
    if not has_stock_job(run):
        return NO_STOCK_JOB
    if strict_paths.exists(folder / "events"):
        return "an earlier launcher has used this run folder. Give the rehearsal a new launch.folder"
    return ""


class _StockJob:
    """Runs the stock job, and collects the notes of both jobs in its store, which this process serves as torchrun would."""

    def __init__(self, run: RunFile, folder: Path) -> None:
        self._run = run
        self._folder = folder / "stock"
        self.timing = StockTiming(blocker=_blocker_to_stock(run, folder))
        self.signal_status = 0
        """The exit status if a signal has ended the stock job. It was meant for the whole rehearsal."""
        self._store: Any = None
        self._recorder_settings = RecorderSettings(
            secrets.randbits(31), run.launch.replicas, int(run.launch.patch_trainers)
        )
        self._trace = TrainingTrace()
        self._has_all_steps = False

    def start(self, environment: Mapping[str, str], limit_s: float) -> None:
        """Run the same ranks as one job without fault tolerance."""
        log = self._folder / "console.log"
        try:
            self._store = _store_for(self._run)
            self._recorder_settings = replace(
                self._recorder_settings, port=self._store.port, secret=secrets.token_hex()
            )
            stock = _as_one_job(self._run, self._folder, self._recorder_settings)
            self._folder.mkdir(mode=0o750, parents=True, exist_ok=True)
            with log.open("w", errors="replace") as file:
                summary = supervise(
                    stock, environment, Console(file=file), StockWatch(limit_s), is_stock_job=True
                )
        except (ConfigError, OSError) as error:
            self.timing = StockTiming(blocker=str(error).rstrip("."))
            return
        if summary is not None and summary.exit_code > 128:
            self.signal_status = summary.exit_code
            return
        notes = self._take_notes()
        starts = [note for note in notes if "began_s" in note]
        self.timing = _timing_of(starts, log)
        self._trace = trace_of(notes)
        self._has_all_steps = len(starts) > COMPARED_STEPS
        if starts and self._trace.steps:
            self._recorder_settings = replace(
                self._recorder_settings,
                host=starts[0]["host"],
                last_step=max(self._trace.steps),
                secret=secrets.token_hex(),
            )

    def our_run(self) -> RunFile:
        """Return the run, with a recorder if it can be compared. Other hosts read the run from its arguments."""
        run = self._run
        if self._blocker():
            return run
        launch = replace(run.launch, env=run.launch.env | {VARIABLE: self._recorder_settings.text()})
        arguments = (*run.secret_arguments, f"--launch.env.{VARIABLE}={self._recorder_settings.text()}")
        return replace(run, launch=launch, secret_arguments=arguments)

    def compare(self) -> Agreement:
        """Call when ``our_run`` has ended."""
        if blocker := self._blocker():
            return Agreement(not_compared=[f"steps: {blocker}"])
        ours = trace_of(self._take_notes())
        result = compare_steps(self._trace, ours)
        if result.is_complete and not (
            self._has_all_steps and self._recorder_settings.last_step in ours.steps
        ):
            result.is_complete = False
            why = (
                "this job has not reported them"
                if self._has_all_steps
                else f"it has ended; see {self._folder}"
            )
            result.not_compared.append(f"steps after {max(ours.steps)}: {why}")
        return result

    def _blocker(self) -> str:
        if not self._recorder_settings.host:
            return self._trace.blocker or self.timing.blocker or "none of its updates was seen"
        if (groups := stock_groups(self._run)) != self._run.launch.replicas:
            return (
                f"it has run on the ranks of {self._run.launch.replicas} groups, but the data is split for {groups}."
                " Rehearse a copy of the job without active_groups, virtual_groups and max_replicas"
            )
        return ""

    def _take_notes(self) -> list[dict[str, Any]]:
        stored = self._store.get(NOTES) if self._store.check([NOTES]) else b""
        self._store.delete_key(NOTES)
        return read_notes(channel.received(self._recorder_settings, stored))


def _store_for(run: RunFile) -> TCPStore:
    """Serve a store where the ranks look for it: at the host of the stock job's Lighthouse. Raises OSError."""
    bind = run.lighthouse.bind
    if not run.launch.is_local and (
        not bind or is_wildcard(bind)
    ):  # That Lighthouse listens on all interfaces.
        return TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    return serve_store(local_host(bind or "127.0.0.1:0"), round(1000 * START_S))


def _as_one_job(run: RunFile, folder: Path, recorder_settings: RecorderSettings) -> RunFile:
    launch = with_stock_command(run).launch
    command = launch.command or ["python", *rank_command(run)[1:]]
    wrapped = ["python", "-m", one_job.__name__, str(launch.replicas), str(recorder_settings.port), *command]
    overrides = {
        "launch.command": json.dumps(wrapped, ensure_ascii=False),
        "launch.expand_command": str(bool(launch.command) and launch.expand_command).lower(),
        f"launch.env.{VARIABLE}": recorder_settings.text(),
        "launch.env.WANDB_MODE": "disabled",  # Its steps would be a second run, or the start of the real one.
        "launch.folder": escape(str(folder)),
        "launch.adopt": "false",
        "launch.copy_code": "false",
        "launch.zygote": "false",
        "launch.standbys": "0",
        "launch.max_restarts": "0",
        "fault_tolerance.lighthouse": "",
    }
    arguments = [*run.arguments, *(f"--{key}={value}" for key, value in overrides.items())]
    return replace(RunFile.load(run.path, arguments), chaos=(), warnings=())


def _timing_of(starts: Sequence[Mapping[str, Any]], log: Path) -> StockTiming:
    step_s = usual_step_s([later["began_s"] - earlier["began_s"] for earlier, later in pairwise(starts)])
    memory = Memory()
    memory.add(starts[-1]["usage"] if starts else {})
    return StockTiming(step_s, memory, "" if step_s else f"it has taken too few steps; see {log}")
