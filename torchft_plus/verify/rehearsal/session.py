"""The runs of a rehearsal: a few steps of the stock job, and then the job itself."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

from rich.console import Console
from torch.distributed import TCPStore

from torchft_plus.config import ConfigError, RunFile
from torchft_plus.config.paths import escape
from torchft_plus.launch.check import check
from torchft_plus.launch.host.rank_environment import rank_command
from torchft_plus.launch.run import folder_of, supervise
from torchft_plus.launch.run_paths import for_launcher
from torchft_plus.process.verify_orders import STOCK_MEMORY, STOCK_STEPS
from torchft_plus.verify.rehearsal import one_job
from torchft_plus.verify.rehearsal.measurements import Memory, usual_step_s
from torchft_plus.verify.rehearsal.report import StockTiming, conclude
from torchft_plus.verify.rehearsal.stages import Stages
from torchft_plus.verify.verdict import Outcome

REPORT_FILE = "rehearsal.txt"
_STARTS_AGENTS = ("local", "slurm", "ssh")
"""With these backends, the hosts can serve a second launcher."""


def rehearse(run: RunFile, environment: Mapping[str, str], console: Console) -> Outcome:
    """Rehearse the job, and print the report. Raises ConfigError if it cannot start."""
    expanded = for_launcher(run, environment)
    check(expanded, thorough=False)
    folder = folder_of(expanded)
    run = replace(run, launch=replace(run.launch, folder=escape(str(folder))), chaos=(), warnings=())
    if obstacle := _obstacle_to_stock(run, folder):
        stock = StockTiming(obstacle=obstacle)
    else:
        console.out("Timing a few steps of the stock job.", highlight=False)
        stock = _time_stock(run, folder / "stock", environment)
    stages = Stages(run.replica_ids, 3 * run.fault_tolerance.busy_timeout_ms / 1000)
    outcome, report = conclude(run, stages, supervise(run, environment, console, stages), stock)
    try:
        (folder / REPORT_FILE).write_text(report + "\n", encoding="utf-8")
        heading = f"The rehearsal's report, also in {folder / REPORT_FILE}:"
    except OSError as error:
        heading = f"The rehearsal's report, which cannot be written to the run folder ({error.strerror}):"
    console.out(f"\n{heading}\n\n{report}", highlight=False)
    return outcome


def _obstacle_to_stock(run: RunFile, folder: Path) -> str:
    if not (run.launch.patch_trainers or run.launch.runs_titan):
        return "that needs TorchTitan or --patch-trainers"
    if run.launch.cluster.backend not in _STARTS_AGENTS:
        return f"the hosts of the backend {run.launch.cluster.backend} serve only one run"
    return "an earlier launcher has used this run folder" if (folder / "events").exists() else ""


def _time_stock(run: RunFile, folder: Path, environment: Mapping[str, str]) -> StockTiming:
    """Start the same ranks as one job without fault tolerance. Like torchrun, this process serves their store."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    command = run.launch.command or ["python", *rank_command(run)[1:]]
    wrapped = ["python", "-m", one_job.__name__, str(run.launch.replicas), str(store.port), *command]
    overrides = {
        "launch.command": json.dumps(wrapped, ensure_ascii=False),
        "launch.expand_command": str(bool(run.launch.command) and run.launch.expand_command).lower(),
        "launch.folder": escape(str(folder)),
        "launch.adopt": "false",
        "launch.copy_code": "false",
        "launch.zygote": "false",
        "launch.standbys": "0",
        "launch.max_restarts": "0",
        "fault_tolerance.lighthouse": "",
    }
    log = folder / "console.log"
    try:
        arguments = [*run.trainer_arguments, *(f"--{key}={value}" for key, value in overrides.items())]
        stock = replace(RunFile.load(run.path, arguments), chaos=(), warnings=())
        folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        with log.open("w", errors="replace") as file:
            summary = supervise(stock, environment, Console(file=file))
    except (ConfigError, OSError) as error:
        return StockTiming(obstacle=str(error).rstrip("."))
    if summary is not None and summary.exit_code > 128:
        raise SystemExit(summary.exit_code)  # The signal was meant for the whole rehearsal.
    starts_s = list(map(float, store.get(STOCK_STEPS).split())) if store.check([STOCK_STEPS]) else []
    step_s = usual_step_s([later - earlier for earlier, later in pairwise(starts_s)])
    memory = Memory()
    memory.add(json.loads(store.get(STOCK_MEMORY)) if store.check([STOCK_MEMORY]) else {})
    return StockTiming(step_s, memory, "" if step_s else f"it has taken too few steps; see {log}")
