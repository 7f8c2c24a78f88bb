"""``torchft-plus check``: finds the errors in a run file that can be found without starting anything."""

from __future__ import annotations

import difflib
import os
import re
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from lighthouse.common.command_line import PROGRAM
from torchft_plus.core.communicators.backends import BACKENDS, needs_gpu
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.chaos import event_kinds
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.core.config.run_file import NO_FILE
from torchft_plus.core.config.urls import local_path
from torchft_plus.core.device.environment import VISIBLE, has_gpu_driver, slice_devices
from torchft_plus.core.launch.run_paths import alert_command_of, for_launcher
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.launch.updates.program import entry_point, option_without_path

if TYPE_CHECKING:
    from torchft_plus.titan.config import TitanConfig


def check(
    run: RunFile,
    *,
    thorough: bool,
    require_files: bool = True,
    on_config: Callable[[TitanConfig], None] | None = None,
) -> list[str]:
    """Check what ``RunFile.load`` has not: the trainer's part and, for a file with [launch], this machine.

    If nothing is wrong, the file's warnings are printed to standard error.

    Args:
        run: the run file, with its paths expanded by ``run_paths.for_launcher``.
        thorough: include the checks that read the autosave, or import torch and torchtitan, which takes seconds. ``run``
            leaves them to the ranks.
        require_files: with False, a cluster run's missing tokenizer or dataset is only a warning, since this machine may
            not be part of the cluster.
        on_config: gets TorchTitan's completed config, if the run has one.

    Returns:
        Descriptions of what was not checked.

    Raises:
        ConfigError: the first error that was found.
    """
    unchecked = (
        ["whether the Lighthouse answers"] if run.fault_tolerance.lighthouse or not run.has_launch else []
    )
    warnings = list(run.warnings)
    # Another interpreter has other packages, and in a container it also has other programs and files.
    hosts_differ = run.launch.cluster.host_python not in ("", sys.executable)
    if run.has_launch:
        run.security.given(os.environ)
        try:
            _check_program(run)
        except ConfigError as error:
            if not hosts_differ:
                raise
            warnings.append(f"the run cannot start unless its hosts have what this machine lacks: {error}")
        _check_options(run)
        warnings += _missing_script(run) + _missing_alert_command(run) + _check_events(run)
        if thorough:
            warnings += _preview_autosave(run)
        if run.launch.is_local:
            _check_visible_devices(run)
            warnings += _shared_gpus(run)
        else:
            unchecked.append("the hosts, their GPUs and their files")
    else:
        unchecked.append("files, GPUs and the number of ranks, since a file without [launch] runs elsewhere")
    if run.launch.front_end is TORCHTITAN and hosts_differ and find_spec("torchtitan") is None:
        unchecked.append("TorchTitan's tables, which are left to launch.host_python")
    elif run.launch.front_end is TORCHTITAN:
        # Imported here: a launcher for other trainers needs no torchtitan.
        from torchft_plus.titan.check import check_run

        require_files |= run.launch.is_local
        unchecked += check_run(
            run,
            warnings,
            thorough=thorough,
            elsewhere=not run.has_launch,
            require_files=require_files and not hosts_differ,
            on_config=on_config,
        )
    else:
        tables = "".join(f", and [{name}], which is left to it" for name in run.training)
        unchecked.append(f"the program itself{tables}")
    # A list of visible devices has been counted above, without the seconds that torch's import takes.
    is_counted = any(name in os.environ or name in run.launch.env for name in VISIBLE)
    if (
        run.has_launch
        and run.launch.is_local
        and run.worker_layout.most_gpus
        and (thorough or not is_counted)
    ):
        _check_gpus(run)
    _warn(warnings)
    return unchecked


def check_for_elsewhere(run: RunFile) -> None:
    """Check a run that is about to wait in a queue, without its files, and print its warnings. Raises ConfigError."""
    _check_lasting_folder(run)
    warnings = [*run.warnings, *_check_events(run), *_autosave_here(run)]
    if run.launch.front_end is TORCHTITAN and find_spec("torchtitan") is None:
        warnings.append("TorchTitan's tables are not checked, since it is not installed here")
    elif run.launch.front_end is TORCHTITAN:
        from torchft_plus.titan.check import check_run

        check_run(run, warnings, thorough=True, elsewhere=True)
    _warn(warnings)


def _preview_autosave(run: RunFile) -> list[str]:
    if not run.fault_tolerance.names_autosave:
        return []
    from torchft_plus.scripting.autosave.launcher import preview  # TorchTitan runs without that package.

    return preview(run)


def _autosave_here(run: RunFile) -> list[str]:
    """Only warn, because the job may get other variables and files than this process has."""
    try:
        expanded = for_launcher(run, os.environ)
    except ConfigError:
        return []
    if local_path(expanded.fault_tolerance.autosave) is None:
        return []  # Writing a script or a manifest needs neither the network nor the job's credentials.
    try:
        return _preview_autosave(expanded)
    except ConfigError as error:
        return [str(error)]


def _warn(warnings: list[str]) -> None:
    for warning in dict.fromkeys(warnings):
        print(f"{PROGRAM}: warning: {warning.removesuffix('.')}.", file=sys.stderr)


def _check_events(run: RunFile) -> list[str]:
    """Refuse an ``at_event`` that is a typo or cannot occur. Return a warning for each that the script may emit itself."""
    warnings: list[str] = []
    for index, entry in enumerate(run.chaos):
        kind = entry.at_event
        known = event_kinds(entry)
        if kind is None or kind in known:
            continue
        subject = f"chaos[{index}].at_event is {kind!r}"
        near = difflib.get_close_matches(kind.lower(), known, n=1)
        hint = f'did you mean "{near[0]}"?' if near else f"known are {', '.join(known)}."
        if entry.target == "lighthouse":
            raise ConfigError(f"{subject}, which the lighthouse never logs; {hint}")
        subject += ", which is not a built-in event"
        if near and _is_typo(kind.lower(), near[0]):
            raise ConfigError(f"{subject}; {hint}")
        closest = f' (the closest is "{near[0]}")' if near else ""
        warnings.append(f"{subject}{closest}: it fires only if the script emits it")
    return warnings


def _is_typo(word: str, known: str) -> bool:
    """Return whether one wrong, missing, extra or swapped character explains the difference, ignoring separators."""
    word, known = (re.sub(r"[-_. ]", "", spelling) for spelling in (word, known))
    start = next((place for place, sign in enumerate(word) if sign != known[place : place + 1]), len(word))
    ours = word[start:]
    theirs = known[start:]
    swapped = ours[1::-1] + ours[2:]
    return ours[1:] in (theirs, theirs[1:]) or theirs in (swapped, theirs[:1] + ours)


def _check_program(run: RunFile) -> None:
    launch = run.launch
    beside_scripts = [
        os.path.dirname(os.path.realpath(word)) for word in launch.command if word.endswith(".py")
    ]
    folders = _import_folders(launch.env)
    for name in launch.preload or ():
        _check_module("launch.preload has", name, folders + beside_scripts)
    if launch.restarts.notice_command and launch.is_local:
        _check_command("launch.notice_command", launch.restarts.notice_command, launch.env, is_local=True)
    if launch.restarts.host_check and launch.is_local:
        _check_command("launch.host_check", launch.restarts.host_check, launch.env, is_local=True)
    if launch.command:
        _check_command("launch.command", launch.command, launch.env, launch.is_local)
    else:
        _check_module("launch.module is", launch.module, folders, whole=launch.is_local)
    for index, pool in enumerate(launch.workers):
        # A pool's own hosts may have programs that this machine lacks.
        if pool not in run.worker_layout.dedicated or pool.command[0] == "python":
            _check_command(
                f"launch.workers[{index}].command", pool.command, launch.env | pool.env, launch.is_local
            )


def _check_lasting_folder(run: RunFile) -> None:
    """Refuse an unchanged script whose steps a stop would lose, because only a shared run folder has a default autosave."""
    launch = run.launch
    if launch.patch_trainers and not (
        run.fault_tolerance.autosave or launch.cluster.traits.shares_run_folder
    ):
        raise ConfigError(
            f"with launch.backend = {launch.cluster.backend!r} no folder is known that outlasts the hosts, so a stop could"
            " lose every step: pass --autosave with a folder or URL that all hosts share, or --autosave off."
        )


def _check_options(run: RunFile) -> None:
    _check_lasting_folder(run)
    launch = run.launch
    if not launch.command:
        return
    options = launch.command[1 : entry_point(launch.command)[1]]
    if launch.patch_trainers and (option := option_without_path(options)):
        raise ConfigError(f"launch.patch_trainers needs PYTHONPATH, which {option} turns off: remove it.")
    if launch.copy_code:
        versions.check_command(launch.command, launch.env)


def _import_folders(env: Mapping[str, str]) -> list[str]:
    return [*env.get("PYTHONPATH", "").split(os.pathsep), os.getcwd(), *sys.path]


def _check_command(key: str, command: Sequence[str], env: Mapping[str, str], is_local: bool) -> None:
    program = command[0]
    if program != "python" and shutil.which(program, path=env.get("PATH")) is None:
        raise ConfigError(
            f"{key}: {program} cannot be run: there is no such program, or it is not executable."
        )
    kind, place = entry_point(command)
    word = command[place]
    if kind == "nothing":
        raise ConfigError(f"{key} gives {program} nothing to run: add the script.")
    # The hosts of a cluster may have files that this machine lacks, but a plain "python SCRIPT" is expected here too.
    if kind == "script" and (is_local or (program, place) == ("python", 1)):
        in_path = program.endswith("sh") and shutil.which(word, os.F_OK, env.get("PATH"))
        if not word or not (os.path.exists(word) or in_path):
            raise ConfigError(
                f"{key}: there is no {word or repr(word)} (paths are relative to {os.getcwd()})."
            )
    # Another interpreter has other packages.
    if kind == "module" and is_local and _is_own_interpreter(program, env.get("PATH")):
        _check_module(f"{key} runs", word, _import_folders(env), whole=True)


def _missing_script(run: RunFile) -> list[str]:
    """Only warn about the script of a wrapper such as ``uv run``, which may look for it in another place."""
    command = run.launch.command
    if not (command and run.launch.is_local and entry_point(command)[0] == "unknown"):
        return []
    script = next((word for word in command if re.fullmatch(r"[^-\s]\S*\.py", word)), None)
    if script is None or os.path.exists(script) or shutil.which(script, path=run.launch.env.get("PATH")):
        return []
    return [f"launch.command names {script}, which does not exist (paths are relative to {os.getcwd()})"]


def _missing_alert_command(run: RunFile) -> list[str]:
    """Only warn, because a run is worth more than its alerts."""
    try:
        if command := alert_command_of(run, os.environ):
            _check_command("launch.alert_command", command, run.launch.env, is_local=True)
    except ConfigError as error:
        return [f"this machine can send no alerts: {error}"]
    return []


def _is_own_interpreter(program: str, path: str | None) -> bool:
    found = shutil.which(program, path=path) or ""
    is_beside = os.path.dirname(found) == os.path.dirname(sys.executable)
    return program == "python" or (is_beside and os.path.samefile(found, sys.executable))


def _check_module(subject: str, name: str, folders: list[str], whole: bool = False) -> None:
    """Look for the top package of ``name``, and with ``whole`` for its submodules, without importing anything."""
    package, *inner = name.split(".")
    spec = (PathFinder.find_spec(package, folders) or find_spec(package)) if package else None
    places = list(spec.submodule_search_locations or ()) if spec else []
    is_found = spec is not None
    # A namespace package can have parts that only an import hook finds.
    if whole and inner and spec is not None and spec.origin is not None:
        is_found = any(
            any(Path(place, *inner[:-1]).glob(f"{inner[-1]}.*")) or Path(place, *inner).is_dir()
            for place in places
        )
        # These serve old module names by an import hook.
        is_found = is_found or (package in ("lighthouse", "torchft_plus") and _is_importable(name))
    if not is_found:
        raise ConfigError(f"{subject} {name!r}, which cannot be imported: install it, or set PYTHONPATH.")


def _is_importable(name: str) -> bool:
    try:
        return find_spec(name) is not None
    except (ImportError, ValueError):
        return False


def _gpus_wanted(run: RunFile) -> str:
    if run.launch.shared_gpus and _gpu_count(run) == run.launch.shared_gpus:
        return "launch.shared_gpus"
    groups = "launch.max_replicas" if run.launch.max_replicas else "launch.replicas"
    hosts = f"({groups} + spare_hosts)" if run.launch.restarts.spare_hosts else groups
    return f"{hosts} x ranks_per_replica x gpus_per_rank" + " + the workers' gpus" * any(
        pool.gpus for pool in run.launch.workers
    )


def _gpu_count(run: RunFile) -> int:
    """Return the GPUs that a local run divides among its groups and workers."""
    launch = run.launch
    if any(pool.gpus for pool in launch.workers):
        return run.worker_layout.most_gpus
    return launch.shared_gpus or launch.host_count * launch.ranks_per_replica * launch.gpus_per_rank


def _or_share(run: RunFile) -> str:
    """Return the advice for a machine with too few GPUs, if the run could share them."""
    if run.launch.shared_gpus or run.launch.gpus_per_rank != 1:
        return ""
    return " For a trial, launch.shared_gpus lets the ranks share fewer."


def _check_visible_devices(run: RunFile) -> None:
    try:
        slice_devices(os.environ | run.launch.env, 0, _gpu_count(run))
    except ValueError as error:
        raise ConfigError(
            f"{error}: make more GPUs visible, or lower {_gpus_wanted(run)}.{_or_share(run)}"
        ) from error


def _shared_gpus(run: RunFile) -> list[str]:
    """Warn if groups would use the same GPUs. Without torch, only a device file shows any."""
    if run.launch.shared_gpus:
        return [
            f"launch.shared_gpus is set, so all ranks take turns on {run.launch.shared_gpus} GPU(s) and communicate"
            " through sockets: use it only for trials"
        ]
    if run.launch.gpus_per_rank or run.launch.most_replicas == 1 or not has_gpu_driver():
        return []
    if run.path == NO_FILE:
        return ["all groups see the same GPUs: add --gpus-per-rank 1 to give each its own"]
    # A script may choose its GPUs by its group, but torchtitan takes the one that LOCAL_RANK names.
    variables = os.environ | run.launch.env
    if run.launch.front_end is not TORCHTITAN or any(variables.get(name) in ("", "-1") for name in VISIBLE):
        return []
    return [
        "all groups would use the same GPUs, which NCCL refuses: set launch.gpus_per_rank = 1, and also"
        ' launch.shared_gpus if there are too few. To train on CPUs, set launch.env.CUDA_VISIBLE_DEVICES = ""'
    ]


def _check_gpus(run: RunFile) -> None:
    import torch
    import torch.distributed as dist

    backend = run.fault_tolerance.process_group
    present = torch.cuda.device_count()
    if needs_gpu(backend) and not (dist.is_backend_available(BACKENDS[backend].torch_name) and present):
        raise ConfigError(
            f'fault_tolerance.process_group is "{backend}", but torch {torch.__version__} finds no GPU here: remove it,'
            " or install a build of torch for your GPUs."
        )
    if (wanted := _gpu_count(run)) > present:
        raise ConfigError(
            f"{_gpus_wanted(run)} is {wanted} GPUs, and this machine has {present}: lower them.{_or_share(run)}"
        )
