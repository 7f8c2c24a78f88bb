"""What a host starts for each version of the run's program. Each has its own zygote, which holds that version's imports."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from torchft_plus.core.config import RunFile
from torchft_plus.core.device.environment import slice_devices
from torchft_plus.core.launch.host.rank_environment import (
    common_environment,
    host_environment,
    preload_of,
    rank_command,
)
from torchft_plus.core.launch.host.warm_starts import WarmStarts
from torchft_plus.core.launch.host.zygote import python_arguments, script_arguments
from torchft_plus.core.launch.host.zygote_process import ZygoteProcess


class Program:
    """The command of a rank, and the zygote that can fork it. See ``ZygoteProcess`` for ``log`` and ``on_change``."""

    def __init__(
        self,
        run: RunFile,
        environment: Mapping[str, str],
        log: Path,
        on_change: Callable[[int, str, str], None],
    ) -> None:
        self.run = run
        self.command = rank_command(run)
        self.zygote: ZygoteProcess | WarmStarts | None = None
        common = common_environment(environment, run)
        arguments = python_arguments(self.command)
        if run.launch.patch_trainers:
            arguments = arguments or script_arguments(self.command, common.get("PATH"))
        if run.launch.zygote and arguments:
            make = partial(
                ZygoteProcess,
                arguments,
                preload_of(run),
                common,
                log,
                on_change,
                devices=_devices(environment, run),
            )
            # A version's stored program always names its modules, even if they are the default.
            has_default = preload_of(run) == preload_of(
                replace(run, launch=replace(run.launch, preload=None))
            )
            self.zygote = WarmStarts(make) if run.launch.patch_trainers and has_default else make()


def _devices(environment: Mapping[str, str], run: RunFile) -> dict[str, str]:
    """Return the variables that narrow the host's GPUs to those of its first group. Every group there has as many."""
    try:
        of_group = host_environment(environment, run, 0)
        if run.launch.shared_gpus:
            of_group |= slice_devices(of_group, 0, 1)  # Each of those ranks sees only one.
    except ValueError:
        return {}  # The start of a group reports that the host has too few.
    return dict(of_group.items() - common_environment(environment, run).items())
