"""``torchft-plus check``: all that can be found wrong with a run file without starting anything."""

from __future__ import annotations

import os
import shutil
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from lighthouse.common.command_line import PROGRAM
from torchft_plus.communicators.backends import BACKENDS
from torchft_plus.config import ConfigError, RunFile
from torchft_plus.device.environment import VISIBLE, slice_devices


def check(run: RunFile, *, thorough: bool) -> list[str]:
    """Check what ``RunFile.load`` has not: the trainer's part and, for a file with [launch], this machine.

    Args:
        run: the run file.
        thorough: also what needs torch and torchtitan, whose imports take seconds. ``run`` leaves that to the trainers.

    Returns:
        What was not checked, for people.

    Raises:
        ConfigError: one sentence.
    """
    unchecked = (
        ["whether the Lighthouse answers"] if run.fault_tolerance.lighthouse or not run.has_launch else []
    )
    if run.has_launch:
        run.security.resolve(os.environ)
        _check_program(run)
        if run.launch.is_local:
            _check_visible_devices(run)
        else:
            unchecked.append("the hosts, their GPUs and their files")
    else:
        unchecked.append("files, GPUs and the number of ranks, since a file without [launch] runs elsewhere")
    if run.launch.runs_titan:
        # Imported here: a launcher for other trainers needs no torchtitan.
        from torchft_plus.titan.check import check_run

        unchecked += check_run(run, thorough=thorough, with_files=run.has_launch)
    else:
        tables = "".join(f", and [{name}], which is left to it" for name in run.training)
        unchecked.append(f"the program itself{tables}")
    # A list of visible devices has been counted above, without the seconds that torch's import takes.
    is_counted = any(name in os.environ or name in run.launch.env for name in VISIBLE)
    if run.has_launch and run.launch.is_local and run.uses_gpus and (thorough or not is_counted):
        _check_gpus(run)
    return unchecked


def check_for_elsewhere(run: RunFile) -> None:
    """TorchTitan's part of a run that is about to wait in a queue, without its files. Raises ConfigError."""
    if not run.launch.runs_titan:
        return
    if find_spec("torchtitan") is None:
        print(
            f"{PROGRAM}: TorchTitan's tables are not checked, since it is not installed here.",
            file=sys.stderr,
        )
        return
    from torchft_plus.titan.check import check_run

    check_run(run, thorough=True, with_files=False)


def _check_program(run: RunFile) -> None:
    launch = run.launch
    beside_scripts = [
        os.path.dirname(os.path.realpath(word)) for word in launch.command if word.endswith(".py")
    ]
    folders = [*launch.env.get("PYTHONPATH", "").split(os.pathsep), os.getcwd(), *sys.path]
    for name in launch.preload or ():
        _check_module("launch.preload has", name, folders + beside_scripts)
    if not launch.command:
        _check_module("launch.module is", launch.module, folders)
        return
    program, *arguments = launch.command
    if program != "python" and shutil.which(program, path=launch.env.get("PATH")) is None:
        raise ConfigError(
            f"launch.command: {program} cannot be run: there is no such program, or it is not executable."
        )
    script = next(iter(arguments), "-")
    if program == "python" and not script.startswith("-") and not Path(script).exists():
        raise ConfigError(f"launch.command: there is no {script} (paths count from {os.getcwd()}).")


def _check_module(subject: str, name: str, folders: list[str]) -> None:
    package = name.partition(".")[0]
    if not package or not (PathFinder.find_spec(package, folders) or find_spec(package)):
        raise ConfigError(f"{subject} {name!r}, which cannot be imported: install it, or set PYTHONPATH.")


def _gpus_wanted(run: RunFile) -> str:
    hosts = "(launch.replicas + spare_hosts)" if run.launch.restarts.spare_hosts else "launch.replicas"
    return f"{hosts} x ranks_per_replica x gpus_per_rank"


def _check_visible_devices(run: RunFile) -> None:
    launch = run.launch
    try:
        slice_devices(
            os.environ | launch.env, 0, launch.host_count * launch.ranks_per_replica * launch.gpus_per_rank
        )
    except ValueError as error:
        raise ConfigError(f"{error}: show more, or lower {_gpus_wanted(run)}.") from error


def _check_gpus(run: RunFile) -> None:
    import torch
    import torch.distributed as dist

    launch, backend, present = run.launch, run.fault_tolerance.process_group, torch.cuda.device_count()
    row = BACKENDS[backend]
    if row.needs_gpu and not (dist.is_backend_available(row.torch_name) and present):
        raise ConfigError(
            f'fault_tolerance.process_group is "{backend}", but torch {torch.__version__} finds no GPU here: write "gloo",'
            " or install a build of torch for your GPUs."
        )
    wanted = launch.host_count * launch.ranks_per_replica * launch.gpus_per_rank
    if wanted > present:
        raise ConfigError(
            f"{_gpus_wanted(run)} is {wanted} GPUs, and this machine has {present}: lower them."
        )
