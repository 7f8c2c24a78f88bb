"""Says what a stored result shows about the program of a run, and how to compare that program. Pure."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from enum import StrEnum

from lighthouse.common.command_line import PROGRAM
from lighthouse.history.programs import Programs, changed_parts, some
from lighthouse.history.stock_comparison import StockComparison
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.overrides import flag_of, parse_overrides
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.launch.compared.results import Finding, Result


class State(StrEnum):
    """The ``state`` of a ``StockComparison``."""

    NOT_COMPARED = "not_compared"
    CHANGED = "changed"
    FAILED = "failed"
    UNCONFIRMED = "unconfirmed"
    """The command has passed, but no rank has said which code it has loaded this time."""
    PASSED = "passed"


def comparison_status(
    run: RunFile, folder: str, launcher_parts: Mapping[str, str], last: Result | None, programs: Programs
) -> StockComparison:
    """Return what is known about ``run``, which was launched in ``folder`` and whose ranks have reported ``programs``."""
    state, text = _judge(launcher_parts, last, programs)
    if state is State.PASSED:
        return StockComparison(state, text)
    stock_command = run.launch.stock_command or (last.stock_command if last else ())
    if run.fault_tolerance.steps_per_commit > 1:
        return StockComparison(state, f"{text} A job with DiLoCo or LocalSGD cannot be compared.")
    if not (stock_command or run.launch.patch_trainers):
        advice = "If the script was ported, give its original command to verify with --stock."
        return StockComparison(state, f"{text} {advice}")
    # A rehearsal could overwrite this run's output, so it is suggested only where verify has no room.
    is_rehearsed = run.launch.cluster.traits.serves_several_runs and not run.launch.is_local
    if is_rehearsed:
        advice = (
            f"To compare it, run this in {folder} while the hosts are yours. It writes the job's real files:"
        )
    else:
        place = "" if run.launch.is_local else ", on a machine with room for all groups"
        advice = f"To compare it, run this in {folder}{place}:"
    if run.secret_arguments:
        text += " The command below leaves out the values of variables: export them first, or add them."
    return StockComparison(state, f"{text} {advice}", _command(run, stock_command, is_rehearsed))


def _judge(launcher_parts: Mapping[str, str], last: Result | None, programs: Programs) -> tuple[State, str]:
    if last is None:
        return (
            State.NOT_COMPARED,
            "This program has not been compared with a stock job, with these arguments.",
        )
    changed = {*changed_parts(last.launcher_parts, launcher_parts), *programs.changed_from(last.rank_parts)}
    how = "found a difference" if last.finding is Finding.DIFFERENT else "failed"
    if changed:
        since = last.source if last.finding is Finding.SAME else f"{last.source} {how}"
        return State.CHANGED, (
            "This program has not been compared with its stock job in its present form:"
            f" since {since}, it has changed in {some(changed)}."
        )
    if last.finding is not Finding.SAME:
        return (
            State.FAILED,
            f"This program has NOT passed a comparison with its stock job: {last.source} {how}.",
        )
    if not programs.only_one():
        return State.UNCONFIRMED, (
            f"It is not known whether this is the program that {last.source} compared with its stock job,"
            " because no rank has reported its code."
        )
    return State.PASSED, (
        f"This program has passed a comparison with its stock job, in {last.source}."
        " Changes of its data or environment since then are not checked."
    )


def _command(run: RunFile, stock_command: Sequence[str], is_rehearsed: bool) -> str:
    launch = run.launch
    overrides = {flag_of(section, key): text for section, key, text in parse_overrides(run.trainer_arguments)}
    overrides |= dict.fromkeys(word.partition("=")[0] for word in run.secret_arguments)
    words = [PROGRAM, "verify"]
    if is_rehearsed:
        words.append("--rehearse")
        overrides["--launch.folder"] = ""  # This run has taken the folder, so the rehearsal gets a new one.
        if launch.cluster.adopt:
            overrides["--launch.adopt"] = "false"
    if run.path != NO_FILE:
        words.append(str(run.path))
    if stock_command and not launch.stock_command:
        words += ["--stock", shlex.join(stock_command)]
    if launch.patch_trainers and "--launch.patch_trainers" in overrides:
        del overrides["--launch.patch_trainers"]
        words.append("--patch-trainers")
    program: list[str] = []
    # After "--", other commands may be read differently than as an override.
    is_plain = launch.command[:1] == ("python",) and "torch.distributed.run" not in launch.command
    if is_plain and not launch.expand_command and "--launch.command" in overrides:
        del overrides["--launch.command"]
        overrides.pop("--launch.expand_command", None)
        program = ["--", *launch.command]
    settings = (key if value is None else f"{key}={value}" for key, value in overrides.items())
    return shlex.join([*words, *settings, *program])
