"""``run``, ``check``, ``chaos`` and ``agent``: the commands that take a run.

Each imports the launcher only when it starts, so that ``check`` and ``--help`` do not wait for that.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import textwrap
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from lighthouse.common.command_line import FAILED, GOOD, STATUSES, Parser, hint, seconds, whole
from lighthouse.tools import Command
from torchft_plus.core.config import ConfigError, RunFile, check_lighthouse
from torchft_plus.core.config.chaos import selected
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.faults.chaos_plan import KINDS, OF_LIGHTHOUSE, ChaosPlan, PlanOptions, Trial
from torchft_plus.core.launch.recovery_needs import describe_recovery
from torchft_plus.core.launch.run_paths import for_agent, for_launcher
from torchft_plus.core.process import fault_orders
from torchft_plus.tools.commands.run_arguments import add_run_flags, take_secret_arguments
from torchft_plus.tools.goodput.absence import absence_of
from torchft_plus.tools.goodput.run_batch import batch_of
from torchft_plus.tools.runs.check import check

if TYPE_CHECKING:
    from lighthouse.history.summary import Summary
    from torchft_plus.titan.config import TitanConfig

_RUN = """\
Start a Lighthouse and the replica groups that the run file or the flags describe, on this machine or on the
hosts of launch.backend. Restart groups that die, inject the file's [[chaos]] faults, and print a verdict."""
_RUN_EPILOG = """\
The file's own tables are [fault_tolerance], [launch], [lighthouse], [security] and [[chaos]]; all others go to the
trainer (docs/configuration.md). Any key can be overridden: --launch.replicas 2, --training.steps 100,
--dump_folder trial. The command line overrides a key's TORCHFT_PLUS_* variable, which overrides the file.

Rank logs, event logs, the Lighthouse's store and summary.json go to the run folder (launch.folder; by
default a new one under outputs/). Ctrl-C stops the run gracefully; a second Ctrl-C kills it.

Token and certificates: [security] in the file, or TORCHFT_PLUS_TOKEN, TORCHFT_PLUS_TOKEN_FILE and
TORCHFT_PLUS_TLS_CERT, _KEY and _CA. A run that starts its own Lighthouse writes a token to the run folder.

exit status:
  0    the run finished, the replicas are equal, and no survivor lost a step; the last line notes other problems
  1    the run did not finish: a group was given up, a stop has saved nothing, or the Lighthouse did not start
  2    the file, the command line or the installation is wrong; or the run has saved and stopped, instead of training
       a known difference from the stock job
  3    the run finished, but the replicas are not proved equal
  4    the run finished, but steps were lost, by a survivor or because all groups failed at once
  5    the replicas differ, and there is no majority to decide which is right (the trainers exit with 76)
  6    no group's gradients were finite for max_nonfinite_steps steps (77)
  7    the data ran out (78)
  8    the run finished, but the last checkpoint could not be written
  9    the run finished with a known difference from the stock job (see fault_tolerance.accept_differences)
  10   an operator or launch.deadline_s has stopped the run, and its last step is saved
  11   a batch failed twice, so the run has saved and stopped (81); see fault_tolerance.skip_data
  130  stopped by Ctrl-C (128 + the signal number)
"""
_CHAOS = """\
Start the run, and inject one fault at a time, each once all groups are training again. Check that the run
recovers from each as expected. The seed decides the order and the targets. The file's [[chaos]] entries are ignored."""
_AGENT = """\
Run the agent of one host, which starts and watches that host's ranks for a launcher. The backend starts it
for you, unless launch.backend is "agents". The token comes from the environment."""


def file_parser(command: str, description: str, epilog: str = STATUSES) -> Parser:
    """Return the parser of a command that takes a run, which ``file`` and ``overrides`` of its result describe."""
    parser = Parser(command, description, epilog)
    parser.usage = (
        f"{parser.prog} FILE [option ...] [--section.key value ...]\n"
        f"       {parser.prog} --replicas N [option ...] [--section.key value ...] -- COMMAND ..."
    )
    parser.add_argument("file", type=Path, nargs="?", metavar="FILE", help="the run file (TOML)")
    parser.set_defaults(overrides=())
    add_run_flags(parser)
    return parser


def start(options: argparse.Namespace) -> int:
    """Train, or rehearse if the run says so. Return the exit status."""
    from torchft_plus.tools.commands.run_job import run_job
    from torchft_plus.tools.runs.run import launch

    return launch(options.overrides, os.environ, partial(run_job, options.file))


def _check_parser() -> Parser:
    parser = file_parser("check", "Check a run file without starting anything.")
    parser.add_argument("--json", action="store_true", help="print the result as one line of JSON")
    parser.add_argument(
        "--require-files",
        action="store_true",
        help="for a cluster run, make a missing tokenizer or dataset an error instead of a warning",
    )
    parser.add_argument(
        "--parameters-per-rank",
        type=whole,
        metavar="N",
        help="also estimate the memory and the download rate that a recovery needs, if a rank holds N parameters",
    )
    return parser


def _check(options: argparse.Namespace) -> int:
    checked = RunFile.load(options.file, options.overrides, os.environ)
    if checked.has_launch:
        checked = for_launcher(checked, os.environ)
    configs: list[TitanConfig] = []
    unchecked = check(checked, thorough=True, require_files=options.require_files, on_config=configs.append)
    groups = checked.launch.replicas if checked.has_launch else checked.fault_tolerance.group_size or 1
    parameters = options.parameters_per_rank
    limit_mb = checked.fault_tolerance.catch_up_max_mb
    recovery = {"recovery": describe_recovery(parameters, limit_mb)} if parameters else {}
    is_left_to_hosts = checked.launch.front_end is TORCHTITAN and not configs
    batch = None if is_left_to_hosts else batch_of(checked, configs[0] if configs else None)
    absence = None if batch is None else absence_of(batch)
    if options.json:
        result = {"format": 1, "groups": groups, "faults": len(checked.chaos), "not_checked": unchecked}
        print(json.dumps(result | recovery | {"absence": absence and asdict(absence)}))
    else:
        subject = "The run" if options.file == NO_FILE else options.file
        print(f"{subject} is good: {groups} groups, faults to inject: {len(checked.chaos)}.")
        print(f"Not checked: {'; '.join(unchecked)}.", *recovery.values(), sep="\n")
        if absence is not None:
            print(absence.cost)
            if absence.remedy:
                print(f"Cheapest remedy: {absence.remedy}")
    return GOOD


def _agent_parser() -> Parser:
    statuses = (
        "exit status: 0 the run is over, 1 no launcher for outage_limit_ms, 2 wrong usage, token or run file,\n"
        "3 this host already has an agent"
    )
    parser = Parser("agent", _AGENT, statuses)
    parser.usage = f"{parser.prog} FILE [option ...] [--section.key value ...]"
    parser.add_argument(
        "file", type=Path, metavar="FILE", help=f"the run file, or {NO_FILE} for a run without one"
    )
    parser.set_defaults(overrides=())
    parser.add_argument("--host", required=True, help="this host's name in the run, such as host-0-0")
    parser.add_argument(
        "--launcher", required=True, help="host:port of the launcher (launch.bind), or file:PATH"
    )
    parser.add_argument(
        "--folder", required=True, type=Path, help="the run folder; logs and events go to hosts/HOST in it"
    )
    parser.add_argument(
        "--variables-from-stdin",
        action="store_true",
        help="first read environment variables, as a JSON object",
    )
    parser.add_argument("--expanded-autosave", default="", help=argparse.SUPPRESS)
    return parser


def _agent(options: argparse.Namespace) -> int:
    from torchft_plus.core.launch import launch_record
    from torchft_plus.core.launch.host.main import serve
    from torchft_plus.tools.runs.run import load_for_launch

    check_lighthouse("--launcher", options.launcher)
    if options.variables_from_stdin:
        os.environ.update(json.load(sys.stdin))
        options.overrides = [*take_secret_arguments(), *options.overrides]
    logging.basicConfig(level=logging.INFO, format="%(asctime)s agent: %(message)s")
    folder = Path(Expander(os.environ).path(str(options.folder), "--folder"))
    run_file = launch_record.for_own_agent(options.file, options.overrides, folder)
    if run_file is None:
        run_file = load_for_launch(options.file, options.overrides, {})
    run_file = for_agent(run_file, os.environ, options.expanded_autosave)
    return serve(run_file, folder.absolute(), options.host, options.launcher, os.environ)


def _chaos_parser() -> Parser:
    statuses = "exit status: 0 all outcomes were as expected, 1 at least one was not, 2 usage error"
    kinds = textwrap.fill(f"kinds: {', '.join(KINDS)}", 100, subsequent_indent="       ")
    parser = file_parser("chaos", _CHAOS, f"{kinds}\n\n{statuses}")
    parser.add_argument(
        "--kinds",
        default="",
        help="comma-separated kinds of faults (default: all that the run allows, except spike)",
    )
    parser.add_argument(
        "--targets",
        default="*",
        help='a pattern for the target groups, such as "replica_[0-3]" (default: all)',
    )
    parser.add_argument(
        "--every-s", type=seconds, default=1.0, help="minimum seconds between faults (default: 1)"
    )
    parser.add_argument(
        "--for-s",
        type=seconds,
        help="seconds that a temporary fault lasts (default: 1.5 heartbeat timeouts plus 1)",
    )
    parser.add_argument(
        "--rounds",
        type=whole,
        default=1,
        help="injections per kind; 0 repeats until the run ends (default: 1)",
    )
    parser.add_argument("--seed", type=whole, default=0, help="seeds the order and the targets (default: 0)")
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the outcomes to this file")
    return parser


def _kinds(text: str, run_file: RunFile) -> list[str]:
    from torchft_plus.core.launch.watch.watchdog import hang_limits

    def blocker(name: str) -> str:
        # A separate Lighthouse may be too old for link tests.
        if name in (*OF_LIGHTHOUSE, "dead_link") and run_file.fault_tolerance.lighthouse:
            return "a Lighthouse that the launcher starts"
        if KINDS[name].hangs and name not in OF_LIGHTHOUSE and not hang_limits(run_file).evicted_ms:
            return "launch.evicted_timeout_s above 0"
        if name == "spike" and run_file.fault_tolerance.on_spike == "off":
            return 'fault_tolerance.on_spike other than "off"'
        least = max(
            KINDS[name].least_groups, run_file.fault_tolerance.min_replica_size + (name not in OF_LIGHTHOUSE)
        )
        return f"{least} groups" if run_file.launch.replicas < least else ""

    for name in filter(None, text.split(",")):
        if name not in KINDS:
            near = hint(name, [kind.replace("_", "-") for kind in KINDS]).replace("-", "_")
            raise ConfigError(f"--kinds has {name!r}{near or ', expected some of ' + ', '.join(KINDS)}")
        if blocker(name):
            raise ConfigError(f"--kinds has {name}, which needs {blocker(name)}: leave it out.")
    # A spike may damage the model, and under DiLoCo the inner optimizer may absorb it.
    on_request = ("spike",) if run_file.launch.restarts.spare_hosts else ("spike", "notice")
    usual = [name for name in KINDS if name not in on_request]
    if not (kinds := list(filter(None, text.split(","))) or [name for name in usual if not blocker(name)]):
        raise ConfigError("no kind of fault can be injected into this run: raise launch.replicas.")
    return kinds


def _chaos(options: argparse.Namespace) -> int:
    from torchft_plus.core.launch.display.view import standard_console
    from torchft_plus.core.launch.watch.watchdog import hang_limits
    from torchft_plus.tools.runs.run import load_for_launch, supervise

    run_file = replace(load_for_launch(options.file, options.overrides), chaos=())
    if not (targets := selected(options.targets, run_file.replica_ids)):
        raise ConfigError(
            f"--targets is {options.targets!r}, which matches none of {', '.join(run_file.replica_ids[:4])}, ..."
        )
    for_s = options.for_s or 1 + 1.5 * run_file.fault_tolerance.timeouts.heartbeat_timeout_ms / 1000
    watchdog_s = (2 * run_file.fault_tolerance.timeout_ms + hang_limits(run_file).evicted_ms) / 1000
    chosen = PlanOptions(
        _kinds(options.kinds, run_file),
        targets,
        options.every_s,
        for_s,
        options.rounds,
        options.seed,
        watchdog_s,
    )
    plan = ChaosPlan(chosen, run_file.replica_ids, run_file.launch.ranks_per_replica)
    console = standard_console()
    summary = supervise(run_file, {**os.environ, fault_orders.VARIABLE: "1"}, console, plan)
    wrong = _wrong_with_run(summary, plan, len(chosen.kinds) * chosen.rounds)
    lines = [
        "",
        f"{'fault':<18} {'target':<14} {'recovery time':>15}  outcome",
        *map(_trial_line, plan.trials),
    ]
    is_good = not (wrong or any(trial.wrong for trial in plan.trials))
    verdict = (
        "All faults had the expected outcome." if is_good else f"UNEXPECTED OUTCOME: {wrong or 'see above'}."
    )
    console.out("\n".join([*lines, verdict]), highlight=False)
    if options.json is not None:
        trials = [
            {k: v for k, v in asdict(planned).items() if k in ("kind", "target", "seconds", "wrong")}
            for planned in plan.trials
        ]
        options.json.write_text(
            json.dumps({"format": 1, "good": is_good, "run": wrong, "trials": trials}, indent=1) + "\n"
        )
    return GOOD if is_good else FAILED


def _wrong_with_run(summary: Summary | None, plan: ChaosPlan, planned: int) -> str:
    if summary is None or not (summary.finished or plan.finished):
        return "the run failed"
    if not summary.digests.good or summary.forked_steps or summary.total_losses:
        return "the replicas are not proved equal, or the state was lost"
    if (done := sum(trial.seconds is not None for trial in plan.trials)) < max(1, planned):
        return f"the run ended after recovering from only {done} faults"
    return ""


def _trial_line(trial: Trial) -> str:
    after = "-" if trial.seconds is None else f"{trial.seconds:.2f} s"
    outcome = "; ".join(trial.wrong) or ("the run ended first" if trial.seconds is None else "as expected")
    return f"{trial.kind:<18} {trial.target:<14} {after:>15}  {outcome}"


COMMANDS = {
    "run": Command(
        "start a run, restart groups that fail, and print a verdict",
        lambda: file_parser("run", _RUN, _RUN_EPILOG),
        start,
    ),
    "check": Command("check a run file without starting anything", _check_parser, _check),
    "chaos": Command("inject every kind of fault into a run, and check each recovery", _chaos_parser, _chaos),
    "agent": Command("run the agent of one cluster host", _agent_parser, _agent),
}
