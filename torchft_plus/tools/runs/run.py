"""``torchft-plus run``: from a run file to an exit status."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pkgutil
import secrets
import signal
import stat
import string
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from rich.console import Console
from rich.text import Text

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, fetch_status
from lighthouse.common import ownership, strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from lighthouse.common.deadlines import HUNG_WRITE_S, LOG_CLOSE_S
from lighthouse.common.io_queue import flush_all
from lighthouse.common.log_file import LIMIT_VARIABLE
from lighthouse.common.security import TOKEN_VARIABLE, Security, without_security
from lighthouse.history.summary import ExitCode, Summary
from lighthouse.history.summary_text import summary_lines
from lighthouse.tools import TOKEN_FILE
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.backends import BACKENDS, BackendTraits
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.config.paths import escape
from torchft_plus.core.launch import deadlines, launch_record, open_mounts, run_id
from torchft_plus.core.launch.alerts.command import (
    AFTER_STATUS_75,
    BY_PARENT,
    COMMAND_S,
    NEXT_LAUNCH_VARIABLE,
    AlertCommand,
)
from torchft_plus.core.launch.alerts.messages import end_alert
from torchft_plus.core.launch.cluster.exit_cause import ends_with_our_message
from torchft_plus.core.launch.display.launcher_page import LauncherPage
from torchft_plus.core.launch.display.view import View
from torchft_plus.core.launch.events.backlog import Backlog
from torchft_plus.core.launch.faults.chaos import Schedule
from torchft_plus.core.launch.handover import check_adoptable
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.launch.supervisor import LighthouseFailed, RunResult, Supervisor
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.launch.verdict import Verdict, verdict_of
from torchft_plus.core.process import launch_file
from torchft_plus.core.process.own_saves import CHAIN_VARIABLE
from torchft_plus.titan.display import Figures, LogPlace
from torchft_plus.tools.runs.check import check

if TYPE_CHECKING:
    from torchft_plus.scripting.autosave.left_behind import LeftBehind

_FIRST_VERSION = f"{versions.FOLDER}/1"


class RunEnded(ConfigError):
    """The folder to adopt holds a run that has ended with ``exit_code``."""

    def __init__(self, folder: Path, exit_code: int) -> None:
        super().__init__(f"launch.folder {folder} holds a run that has ended: name another, or remove it.")
        self.exit_code = exit_code


def folder_of(run: RunFile) -> Path:
    """Return ``launch.folder``, or else a new name."""
    if run.launch.folder:
        return Path(run.launch.folder).resolve()
    first = f"outputs/{run.name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    names = itertools.chain([first], (f"{first}-{number}" for number in itertools.count(2)))
    return Path(next(name for name in names if not os.path.lexists(name))).resolve()


def make_folder(run: RunFile) -> Path:
    """Create the run folder.

    Raises:
        ConfigError: ``launch.folder`` holds another run, is world-writable, or cannot be created.
    """
    folder = folder_of(run)
    try:
        folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        if folder.stat().st_mode & stat.S_IWOTH and not open_mounts.is_writable_by_all(folder):
            raise ConfigError(
                f"launch.folder {folder} can be written by every user: name a new folder within it."
            )
        # If two launchers race for the folder, only one succeeds here.
        (folder / "events").mkdir(mode=0o750, exist_ok=run.launch.cluster.adopt)
    except FileExistsError as error:
        raise ConfigError(
            f"launch.folder {folder} holds an earlier run: name another, or remove it."
        ) from error
    except OSError as error:
        raise ConfigError(f"launch.folder {folder} cannot be created: {error.strerror}.") from error
    return folder


def make_security(run: RunFile, folder: Path, environment: Mapping[str, str]) -> Security:
    """Return the run's credentials. If none is given, its token is a new one in the run folder, or else the user's.

    Raises:
        ConfigError: an external Lighthouse rejects the credentials, or the token cannot be stored.
    """
    address = run.fault_tolerance.lighthouse
    if address:
        security = run.security.resolve(environment)
        try:
            fetch_status(
                address,
                run.fault_tolerance.job_id,
                timeout_s=deadlines.LIGHTHOUSE_CALL_S,
                security=security,
                wait=False,
            )
        except LighthouseRefused as error:
            raise ConfigError(f"{error}.") from error
        except LighthouseUnreachable:
            pass  # The Lighthouse may start later. The groups wait for it.
        return security
    security = run.security.given(environment)
    if security.token:
        return security
    path = folder / TOKEN_FILE
    if run.launch.cluster.adopt and strict_paths.exists(path):
        return replace(run.security, token_file=escape(str(path))).resolve(environment)
    is_on_open_mount = open_mounts.is_on_open_mount(folder)
    if run.launch.cluster.adopt and is_on_open_mount:  # A successor on another host may have another home.
        raise ConfigError(
            f"the mount of launch.folder {folder} would show the run's token to every user: set {TOKEN_VARIABLE}"
            " (openssl rand -hex 32), or name a folder on another mount."
        )
    # Agents that the user starts cannot be handed a new token, and an open mount would show it to everyone.
    if run.launch.cluster.traits.user_starts_agents or is_on_open_mount:
        return run.security.resolve(environment)
    security = replace(security, token=secrets.token_hex(32))
    try:
        with os.fdopen(
            os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600), "w"
        ) as file:
            file.write(security.token + "\n")
    except OSError as error:
        raise ConfigError(
            f"{path} cannot be created ({error.strerror}): name another launch.folder."
        ) from error
    return security


def train(run_file: RunFile, environment: Mapping[str, str], console: Console) -> Verdict:
    """Like ``supervise``, but send the run's alerts, and return the verdict."""
    alerts = AlertCommand(run_file, environment)
    next_launch = environment.get(NEXT_LAUNCH_VARIABLE, "")
    ending = None
    try:
        folder = folder_of(for_launcher(run_file, environment))
        alerts.folder = str(folder)
        run_file = replace(run_file, launch=replace(run_file.launch, folder=escape(str(folder))))
        summary = supervise(run_file, environment, console, may_be_restart=True, alerts=alerts)
        verdict = verdict_of(summary, folder)
        continues = _continues(verdict.exit_code, next_launch, run_file.launch.is_local)
        ending = end_alert(verdict.exit_code, verdict.summary, verdict.message, continues)
        return verdict
    except RunEnded:  # An earlier launcher has reported that.
        raise
    except Exception as error:
        status = ExitCode.REFUSED if isinstance(error, ConfigError) else ExitCode.NOT_FINISHED
        ending = end_alert(int(status), {}, str(error), None if run_file.launch.cluster.adopt else False)
        raise
    finally:
        if ending is not None and next_launch != BY_PARENT and not alerts.is_handed_over:
            alerts.send(ending)
        alerts.finish(0.0 if next_launch == BY_PARENT else COMMAND_S)


def _continues(status: int, next_launch: str, is_local: bool) -> bool | None:
    """Return whether another launch follows this exit status, or None if that is up to a scheduler."""
    if next_launch:
        return next_launch == AFTER_STATUS_75 and status == ExitCode.TRY_AGAIN
    is_preempted = not is_local and status - 128 in (signal.SIGTERM, signal.SIGUSR1)
    return None if is_preempted or status == ExitCode.TRY_AGAIN else False


def launch(
    arguments: Sequence[str], environment: Mapping[str, str], conduct: Callable[[Sequence[str]], Verdict]
) -> int:
    """Pass the overrides to ``conduct``, and return the exit status."""
    for name, traits in BACKENDS.items():
        if traits.wrapper and f"--launch.backend={name}" in arguments:
            return pkgutil.resolve_name(traits.wrapper)(arguments, environment, conduct)
    return conduct(arguments).exit_code


def load_for_launch(
    path: Path, arguments: Sequence[str], environment: Mapping[str, str] = os.environ
) -> RunFile:
    """Read a run with the variables of ``environment``, and require a [launch] table. Raises ConfigError."""
    run_file = RunFile.load(path, arguments, environment)
    if not run_file.has_launch:
        raise ConfigError(f"{path} has no [launch] table: it says how many replica groups to start.")
    return run_file


def supervise(
    run_file: RunFile,
    environment: Mapping[str, str],
    console: Console,
    chaos: Schedule | None = None,
    *,
    is_stock_job: bool = False,
    may_be_restart: bool = False,
    alerts: AlertCommand | None = None,
) -> Summary | None:
    """Run a run file to its end and display it. Return the summary, or None if the Lighthouse did not start.

    ``chaos`` replaces the file's faults, and leaves the verdict to the caller. With ``is_stock_job`` the program is not
    meant to create a Manager, so nothing is said about its steps. With ``may_be_restart`` the launch may continue an
    earlier one of the same submission, which a trial never does. ``alerts`` receives problems during the run.

    Raises:
        ConfigError: The run file or the machine is unfit. Nothing was started.
    """
    if run_file.launch.cluster.adopt:
        run_file = launch_record.adopted(run_file, folder_of(for_launcher(run_file, environment)))
    run_file = for_launcher(run_file, environment)
    left_behind = _left_behind(run_file, environment) if chaos is None and not is_stock_job else None
    if left_behind is not None and (autosave := left_behind.find()):
        text = f"this command has not finished before, and continues: remove {autosave} to start over"
        console.print(Text(text), soft_wrap=True)
        run_file, environment = left_behind.continuing(autosave)
    check(run_file, thorough=False)
    earlier = folder_of(run_file)
    created = [name for name in ("events", TOKEN_FILE, _FIRST_VERSION) if not os.path.lexists(earlier / name)]
    if run_file.launch.copy_code and "events" in created and _FIRST_VERSION not in created:
        raise ConfigError(
            f"launch.folder {earlier} holds a {_FIRST_VERSION}, which launch.copy_code would replace: name another folder."
        )
    folder = make_folder(run_file)
    backlog = Backlog(folder)
    history = backlog.history
    if history.over is not None:
        raise RunEnded(folder, history.over.integer("exit_code"))
    check_adoptable(run_file, history, folder)
    console.print(Text(f"run folder: {folder}"), soft_wrap=True)
    if open_mounts.is_writable_by_all(folder):
        console.print(Text(open_mounts.WARNING), soft_wrap=True)
    # Every run gets TorchTitan's figures, because launch.command may start the plugin too.
    view = View(console, run_file.steps, run_file.fault_tolerance.steps_per_commit, Figures())
    try:
        security = make_security(run_file, folder, environment)
        limit = {LIMIT_VARIABLE: str(_log_file_bytes(run_file))}
        environment = without_security(environment) | security.environment() | limit
        environment |= launch_file.variables(run_file.path, run_file.text)
        if bind := run_file.launch.http_bind:
            view.page = LauncherPage(bind, run_file.fault_tolerance.job_id, security)
        if history.description is not None:
            own_id = history.description.text("run_id")
        else:
            own_id = run_id.of_launch(run_file, environment) if may_be_restart else ""
        supervisor = Supervisor(
            run_file, folder, environment, view, security, backlog, chaos, is_stock_job, own_id, alerts
        )
    except ConfigError:
        if view.page is not None:
            view.page.close()
        if history.description is None:  # The same command must work once the error is fixed.
            for name in created:
                with contextlib.suppress(OSError):
                    ownership.remove_own(folder / name, within=folder)
        raise
    if not run_file.launch.is_local and history.description is None:
        launch_record.write(folder, run_file)
    console.print(
        Text(f"to watch it: torchft-plus top {folder}, or torchft-plus dashboard {folder}"), soft_wrap=True
    )
    if run_file.launch.patch_trainers:
        text = "every transformers.Trainer and Lightning Trainer of the command is made fault tolerant"
        if not is_stock_job:
            console.print(Text(text), soft_wrap=True)
        view.echo(folder, run_file.launch.is_local)
    traits = run_file.launch.cluster.traits
    if run_file.launch.front_end is TORCHTITAN:
        log_command = string.Template(traits.log_command).safe_substitute(environment)
        view.add_messages(LogPlace(folder, run_file.launch.is_local, log_command).add)
    try:
        with view:
            outcome = supervisor.run()
    except LighthouseFailed as error:
        console.print(Text(str(error)), soft_wrap=True)
        return None
    if alerts is not None:
        alerts.is_handed_over = outcome.is_handed_over
    may_continue = CHAIN_VARIABLE in environment and not outcome.summary.finished
    may_continue |= run_file.launch.copy_code and outcome.summary.exit_code == ExitCode.TRY_AGAIN
    if not (outcome.is_handed_over or may_continue):
        launch_record.remove_secrets(folder, run_file)
    if folders := history.record.autosave_folders:
        from torchft_plus.scripting.autosave.launcher import clean_up  # TorchTitan runs without that package.

        status = outcome.summary.exit_code
        differences = outcome.summary.unaccepted if status == ExitCode.MODEL_DIFFERS else ()
        lines = clean_up(run_file, folders, status == ExitCode.GOOD, differences)
        is_unfinished = (not outcome.summary.finished or status == ExitCode.NOT_SAVED) and not differences
        if left_behind is not None and is_unfinished and not folders[0].fields.get("named"):
            lines += left_behind.remember(folders[0].text("folder"))
        for line in lines:
            console.print(Text(line), soft_wrap=True)
    _conclude(
        folder, outcome, console, view, with_verdict=chaos is None, is_stock_job=is_stock_job, traits=traits
    )
    return outcome.summary


def _left_behind(run_file: RunFile, environment: Mapping[str, str]) -> LeftBehind | None:
    """Return what finds and remembers the run's default autosave, if it has one."""
    if not run_file.launch.patch_trainers or run_file.fault_tolerance.autosave or run_file.launch.rehearse:
        return None
    from torchft_plus.scripting.autosave.left_behind import (
        LeftBehind,  # TorchTitan runs without that package.
    )

    return LeftBehind(run_file, environment)


def _log_file_bytes(run_file: RunFile) -> int:
    """Return the size limit of one log file. Each process has a log and an event log, and each of those has two files."""
    launch = run_file.launch
    return max(
        1 << 16, int(launch.log_limit_mb * 1e6) // (4 * (launch.most_replicas * launch.ranks_per_replica + 2))
    )


def _conclude(
    folder: Path,
    outcome: RunResult,
    console: Console,
    view: View,
    with_verdict: bool,
    is_stock_job: bool = False,
    traits: BackendTraits = BACKENDS["local"],
) -> None:
    summary = outcome.summary
    problem = ""
    if not outcome.is_handed_over:  # Readers take this file for the end of the run.
        problem = _store_summary(folder / "summary.json", summary)
    if problem:
        console.print(Text(f"{folder}/summary.json cannot be written: {problem}."), soft_wrap=True)
    is_explained = summary.is_refused_start and view.has_shown_refusal(summary.reason)
    last_lines = _one_for_each_cause(outcome.last_lines) if is_explained else outcome.last_lines
    for log, lines in last_lines.items():
        place = _place_of(log, folder, traits)
        if is_explained and ends_with_our_message(lines):
            console.print(Text(f"\nfull log of {Path(log).name}: {place}"), soft_wrap=True)
            continue
        console.print(Text(f"\nlast lines of {Path(log).name} (full log: {place}):"), soft_wrap=True)
        for line in lines:
            console.print(Text(f"  {line}"), soft_wrap=True)
    console.print()
    if is_stock_job:
        outcome_text = "has ended." if summary.finished else f"has not finished: {summary.reason}"
        console.print(Text(f"The stock job {outcome_text}"), soft_wrap=True)
        return
    headline, *rest = summary_lines(summary, with_verdict=with_verdict)
    for line in rest if is_explained else [headline, *rest]:
        console.print(Text(line), soft_wrap=True)


def _store_summary(path: Path, summary: Summary) -> str:
    """Write summary.json, and return what has prevented that, if anything."""
    writing = start_reading(lambda: write_summary(path, summary))
    # The logs have had the long limit already.
    if not ends_within(writing, HUNG_WRITE_S if flush_all(LOG_CLOSE_S) else LOG_CLOSE_S):
        return "its folder does not answer"
    try:
        writing.result()
    except OSError as error:
        return error.strerror or str(error)
    return ""


def _place_of(log: str, folder: Path, traits: BackendTraits) -> str:
    """Say where a log is. ``log`` is a key of ``RunResult.last_lines``, on a cluster "hosts/HOST/logs/NAME"."""
    path = folder / f"{log}.log"
    if traits.shares_run_folder:
        return str(path)
    looking = start_reading(lambda: os.path.exists(path))
    if ends_within(looking, LOG_CLOSE_S) and looking.result():
        return str(path)
    host = Path(log).parts[1]
    if traits.log_command:  # That command no longer works once the run has ended.
        return f"the lines with [{Path(log).name}] in the output of {host}, if your cluster collects logs"
    return f"{log}.log in the run folder on {host}"


def _one_for_each_cause(last_lines: Mapping[str, list[str]]) -> dict[str, list[str]]:
    """Of the logs that end with the same line, keep the first."""
    logs: dict[str, str] = {}
    for log, lines in last_lines.items():
        logs.setdefault("".join(lines[-1:]), log)
    return {log: last_lines[log] for log in logs.values()}


def write_summary(path: Path, summary: Summary) -> None:
    """Write summary.json atomically."""
    ownership.write_own(path, json.dumps(summary.as_json(), indent=1) + "\n")
