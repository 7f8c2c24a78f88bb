"""``torchft-plus update``: copies the new program into the run folder, and follows the launcher while it restarts the groups."""

from __future__ import annotations

import argparse
import contextlib
import os
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from lighthouse.common import ownership, strict_paths
from lighthouse.common.command_line import FAILED, GOOD, Parser, UsageError, seconds
from lighthouse.tools import ADDRESS_FILE, Command
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.overrides import as_toml
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.core.launch.updates import versions
from torchft_plus.tools.commands.run_arguments import read_command

_DESCRIPTION = """\
Restart the groups one at a time on the present code and run file, or on another command. The first group is a canary.
If it fails, the update is reverted. Training continues. The run needs launch.copy_code."""
_STATUSES = "exit status: 0 all groups run the new version, 1 reverted or unfinished, 2 refused"
_MAY_CHANGE = ("command", "expand_command", "module", "env", "preload")
_ANSWER_S = 90.0
"""The wait for the launcher's answer to ``torchft-plus update``."""
_POLL_S = 0.1


def _parser() -> Parser:
    parser = Parser("update", _DESCRIPTION, _STATUSES)
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="the run folder")
    parser.add_argument("command", nargs="*", metavar="COMMAND", help="after --: the new command")
    parser.add_argument(
        "--results-change", action="store_true", help="the new code computes other gradients: skip the audit"
    )
    parser.add_argument(
        "--timeout-s", type=seconds, default=1800.0, help="the limit for replacing one group (default: 1800)"
    )
    return parser


def _update(options: argparse.Namespace) -> int:
    folder = options.folder.resolve() / versions.FOLDER
    if not strict_paths.exists(folder.parent / ADDRESS_FILE):
        raise UsageError(f"{options.folder} is not the folder of a run that is in progress")
    if (state := versions.read(folder / versions.STATE)) is None:
        raise UsageError("the run was started without launch.copy_code, so there is no old code to revert to")
    number = _add_version(folder, state["stable"], options.command)
    request = {"version": number, "audits": not options.results_change, "timeout_s": options.timeout_s}
    versions.write(folder / versions.REQUEST, request)
    return _follow(folder, number, options.timeout_s)


def _add_version(folder: Path, stable: int, command: list[str]) -> int:
    origin = versions.read(folder / str(stable) / versions.PROGRAM) or {}
    arguments = list(origin["arguments"])
    if command:
        words = read_command(command)
        arguments += [f"--launch.command={as_toml(words)}", "--launch.expand_command=false"]
    with contextlib.chdir(origin["directory"]):
        run = RunFile.load(Path(origin["file"]), arguments)
        if changed := refused_keys(versions.described_by(folder, stable), run):
            raise UsageError(
                f"an update cannot change {', '.join(changed)}: restore that, or stop the run and resume it"
            )
        if run.fault_tolerance.digest_every == 0 or run.fault_tolerance.on_divergence == "warn":
            raise UsageError(
                'with digest_every = 0 or on_divergence = "warn", the state of a canary cannot be checked'
            )
        number = 1 + max(int(entry.name) for entry in folder.iterdir() if entry.name.isdecimal())
        (folder / str(number)).mkdir()
        with contextlib.ExitStack() as undo:
            undo.callback(ownership.remove_own, folder / str(number), within=folder)
            versions.create(folder, number, for_host(run, os.environ))
            undo.pop_all()
    return number


def refused_keys(old: RunFile, new: RunFile) -> list[str]:
    """Return the keys that differ, and that the launcher has read or all groups must share."""

    def keys(run: RunFile) -> dict[str, Any]:
        found: dict[str, Any] = {"training.steps": run.steps, "[[chaos]]": run.chaos}
        for table in ("fault_tolerance", "launch", "lighthouse", "security"):
            for key, value in asdict(getattr(run, table)).items():
                inner: dict[str, Any] = (
                    value if key in ("windows", "batching", "restarts", "cluster") else {key: value}
                )
                found |= {
                    f"{table}.{name}": setting for name, setting in inner.items() if name not in _MAY_CHANGE
                }
        return found

    before = keys(old)
    return [key for key, value in keys(new).items() if before[key] != value]


def _follow(folder: Path, number: int, timeout_s: float) -> int:
    shown: list[str] = []
    until_s = time.monotonic() + _ANSWER_S
    while time.monotonic() < until_s:
        is_running = strict_paths.exists(folder.parent / ADDRESS_FILE)
        status = versions.read(folder / str(number) / versions.STATUS) or {"state": "", "lines": shown}
        if status["state"] == "refused":
            raise UsageError(status["lines"][0])
        if status["lines"] != shown:
            print("\n".join(line for line in status["lines"] if line not in shown), flush=True)
            shown = status["lines"]
            until_s = time.monotonic() + timeout_s + _ANSWER_S
        if status["state"] in ("completed", "reverted", "failed"):
            return GOOD if status["state"] == "completed" else FAILED
        if not is_running:
            break
        time.sleep(_POLL_S)
    if ownership.remove_own(folder / versions.REQUEST, within=folder):
        raise UsageError("no launcher has taken the request, so nothing was changed")
    print("The launcher does not answer. If another one adopts the run, it completes or reverts the update.")
    return FAILED


COMMANDS = {"update": Command("restart the groups on new code, while training continues", _parser, _update)}
