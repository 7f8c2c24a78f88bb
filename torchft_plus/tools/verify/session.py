"""The order of the runs of ``verify``, and the checks before them."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.reservations import Concern
from lighthouse.history.model_reservations import heading_of
from lighthouse.history.programs import Programs
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.cluster import ClusterOptions
from torchft_plus.core.config.run_file import LighthouseTable
from torchft_plus.core.launch.compared.results import Results
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.process.recorder_notes import RecorderSettings
from torchft_plus.core.process.verify_orders import Orders
from torchft_plus.tools.runs.check import check
from torchft_plus.tools.verify.claims import NO_STOCK_JOB
from torchft_plus.tools.verify.outputs import Output, compare_outputs
from torchft_plus.tools.verify.plan import plan_kills, steps_wanted
from torchft_plus.tools.verify.stock import compare_with_stock
from torchft_plus.tools.verify.stock_job import has_stock_job
from torchft_plus.tools.verify.trial import Trials
from torchft_plus.tools.verify.verdict import (
    Evidence,
    Outcome,
    VerifyVerdict,
    judge,
    judge_undisturbed,
    needs_control,
    stock_left_out,
    suspect_weights,
    with_stock,
    without_stock,
)

TRAINING_S = 60.0
"""Without ``--steps``, training is cut off after this time, once there is room for the kills."""
_STOCK = "stock"
"""As a pattern of ``--ignore``, it acts like ``launch.compare_with_stock = false``."""
_STOCK_FACTOR = 10
"""The stock job may take this many times as long as the undisturbed run."""


@dataclass(frozen=True, slots=True)
class Options:
    """The command's own options."""

    steps: int | None = None
    outputs: Sequence[Path] = ()
    ignored: Sequence[str] = ()
    tolerance: float = 0.0
    in_place: bool = False


def verify(run: RunFile, options: Options) -> Outcome:
    """Run the command two to five times, and print the verdict. Raises ConfigError if it cannot start."""
    expanded = for_launcher(run, os.environ)
    results = Results(expanded)
    run = _on_this_machine(run)
    check(for_launcher(run, os.environ), thorough=False)
    trials = _make_trials(replace(run, warnings=()), expanded.launch.folder, options)
    _say(f"folder: {trials.folder}")
    if not trials.in_place:
        _say(
            "The runs change none of your files. The network is not isolated, so turn off the script's own uploads."
        )
    programs = Programs()
    verdict = _run_and_judge(trials, options, programs)
    tool = f"verify --tolerance {options.tolerance:g}" if options.tolerance else "verify"
    for line in results.store(verdict.outcome.finding(verdict.equals_stock), tool, programs):
        _say(line)
    if verdict.outcome is Outcome.SAFE:
        for files in trials.folder.glob("*/files"):
            ownership.remove_own(files, within=trials.folder)
    else:
        _say(f"Each run's logs and files are in {trials.folder}.")
    _say("\n".join(["", *verdict.lines()]))
    return verdict.outcome


def _run_and_judge(trials: Trials, options: Options, programs: Programs) -> VerifyVerdict:
    """``programs`` gets the fingerprints of all runs, so that an edit between two of them is noticed."""

    def start(name: str, title: str, orders: Orders, trials: Trials = trials) -> Output:
        _say(title)
        record, files = trials.start(name, orders)
        for event in record.program_events:
            programs.add(event)
        output = Output.of(record, files, options.ignored)
        _say(f"  steps: {record.last_step - record.first_step}, files: {len(output.files)}")
        for reservation in record.reservations:
            if reservation.code.concerns is not Concern.TIME:
                _say(f"  {heading_of(reservation)}: {reservation}")
        return output

    groups = trials.run.replica_ids
    orders = Orders(len(groups), least_steps=options.steps or 0)
    if options.steps is None:
        orders = replace(orders, cut_after_s=TRAINING_S, least_steps=steps_wanted(len(groups)))
    began_s = time.monotonic()
    undisturbed = start("undisturbed", "Run 1, undisturbed:", orders)
    limit_s = _STOCK_FACTOR * (time.monotonic() - began_s + TRAINING_S)
    record, written_s = undisturbed.record, undisturbed.checkpoint_times_s()
    if verdict := judge_undisturbed(record, len(written_s)):
        return verdict

    orders = Orders(len(groups), last_step=record.last_step if record.cut_off else 0)
    kills = plan_kills(groups, record, written_s)
    killed = start(
        "killed", "Run 2, with kills:", replace(orders, kills=kills, contributors=min(2, record.contributors))
    )
    comparison = compare_outputs(undisturbed, killed, options.ignored)
    evidence = Evidence(groups, record, killed.record, comparison, tolerance=options.tolerance)

    def with_control() -> Evidence:
        title = "Run 3, undisturbed, to see which differences come from rounding or chance:"
        control = start("control", title, replace(orders, perturb_from=kills[0].step))
        comparison = compare_outputs(undisturbed, control, options.ignored)
        return replace(evidence, control=control.record, control_comparison=comparison)

    if needs_control(evidence):
        evidence = with_control()
    verdict = judge(evidence)
    if verdict.outcome not in (Outcome.SAFE, Outcome.LOGS_DIFFER):
        return verdict
    if _STOCK in options.ignored or not trials.run.launch.compare_with_stock:
        return stock_left_out(verdict)
    if not has_stock_job(trials.run):
        return without_stock(verdict, f"steps and weights: {NO_STOCK_JOB}")

    # The runs above must not be seeded like these, which would hide a generator that a restart resets.
    launch = trials.run.launch
    is_ported = bool(launch.stock_command)
    recorded = trials.recorded(RecorderSettings(0, len(groups), int(launch.patch_trainers), orders.last_step))
    _say("The stock job, under plain torchrun:")
    stock = Output.of(*recorded.start_stock(orders, limit_s), options.ignored)
    trace = stock.record.trace
    _say(f"  steps: {len(trace.steps)}, files: {len(stock.files)}")
    if stock.record.failure and not trace.is_stopped:
        remedy = ". Hide the checkpoints of an earlier run with --output" if record.first_step else ""
        return without_stock(verdict, f"steps and weights: {stock.record.failure}{remedy}")
    twin = start("seeded", "This job, seeded like the stock job:", orders, recorded)
    if twin.record.failure:
        why = f"this job has failed with the stock job's seeds: {twin.record.failure}"
        return without_stock(verdict, f"steps and weights: {why}")
    findings = compare_with_stock(
        trace, twin.record.trace, stock.files, twin.files, options.tolerance, is_ported
    )
    against_stock = compare_outputs(stock, twin, options.ignored)
    needs_noise = findings.weights_are_comparable and suspect_weights(against_stock, options.tolerance)
    if needs_noise and evidence.control is None:
        evidence = with_control()
    return with_stock(verdict, findings, against_stock, evidence)


def _on_this_machine(run: RunFile) -> RunFile:
    """Return a run that shares nothing with a real one of the same file: no Lighthouse, store, port or host."""
    launch = run.launch
    if not launch.is_local:
        _say(
            f'launch.backend is "{launch.cluster.backend}", but verify runs all groups on this machine, unless you pass --rehearse.'
        )
    restarts = replace(launch.restarts, standbys=0, spare_hosts=0, max_run_failures=0, on_slow="report")
    launch = replace(launch, cluster=ClusterOptions(), restarts=restarts, folder="", http_bind="")
    return replace(
        run,
        launch=launch,
        chaos=(),
        fault_tolerance=replace(run.fault_tolerance, lighthouse=""),
        lighthouse=LighthouseTable(
            min_replicas=run.lighthouse.min_replicas, join_timeout_ms=run.lighthouse.join_timeout_ms
        ),
    )


def _make_trials(run: RunFile, named: str, options: Options) -> Trials:
    outputs = [Path(os.path.realpath(path.expanduser())) for path in options.outputs]
    for path in outputs:
        if Path.cwd().is_relative_to(path):
            raise ConfigError(
                f"--output {path} contains the working directory: name only what the command writes."
            )
        if options.in_place and os.path.lexists(path):
            raise ConfigError(
                f"--output {path} exists, and --in-place would overwrite it: make the command write elsewhere."
            )
    if options.in_place and not outputs:
        raise ConfigError("--in-place needs --output for each file or folder that the command writes.")
    name = f"verify-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    parent = Path(named or "outputs").resolve()
    if options.in_place and any(parent.is_relative_to(path) for path in outputs):
        parent = Path(tempfile.gettempdir()).resolve()
    blocker = ""
    # The kernel cannot keep an overlay's changes on a network file system, or on another overlay.
    for folder in (parent / name, Path(tempfile.gettempdir()).resolve() / name, Path("/var/tmp", name)):
        try:
            folder.mkdir(mode=0o750, parents=True)
        except OSError as error:
            blocker = blocker or f"{folder} cannot be created: {error.strerror}"
            continue
        trials = Trials(run, folder, outputs, options.in_place)
        if options.in_place or not (found := trials.blocker()):
            return trials
        blocker = found
        ownership.remove_own(folder, within=trials.folder)
    raise ConfigError(
        f"verify cannot protect your files on this machine ({blocker}). It needs Linux 5.12, user namespaces or root, and"
        " launch.folder on a local disk. Or make the command write to a new folder, and pass --in-place --output FOLDER."
    )


def _say(text: str) -> None:
    print(text, flush=True)
