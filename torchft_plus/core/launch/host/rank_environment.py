"""Command and environment of one training rank. Pure."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from lighthouse.common.addresses import BIND_VARIABLE, is_address, parse_address
from lighthouse.rpc import is_loopback
from torchft_plus.core.communicators import backends
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.chaos import SIGNALS
from torchft_plus.core.config.front_ends import STARTUP_FOLDER
from torchft_plus.core.config.options import FAULT_STEP_VARIABLE, STOP_GRACE_VARIABLE
from torchft_plus.core.device.environment import (
    ON_ONE_MACHINE,
    RCCL_DEFAULTS,
    TORCH_DEFAULTS,
    WITHOUT_RAS,
    slice_devices,
)
from torchft_plus.core.device.sharing import as_own_host
from torchft_plus.core.process import (
    fault_orders,
    launch_file,
    loopback_store,
    recorder_notes,
    succession,
    version,
)
from torchft_plus.core.process.launch_id import launch_of
from torchft_plus.core.process.own_saves import FIRST_START_VARIABLE, RUN_ID_VARIABLE
from torchft_plus.core.process.scaling import STARTING_GROUPS_VARIABLE
from torchft_plus.core.process.shown_settings import GIVEN_VARIABLE
from torchft_plus.core.process.verify_orders import FIRST_INCARNATION, LATER_INCARNATION, REHEARSAL_VARIABLE

_OF_AGENT = {
    # Rank 0 serves the group's store. With "True", every rank would wait for torchrun's agent to do so.
    "TORCHELASTIC_USE_AGENT_STORE": "False",
    # These count restarts of the whole job. A restarted group continues the running one, so its script must choose
    # the same seeds and checkpoint as the others.
    "TORCHELASTIC_RESTART_COUNT": "0",
    "TORCHELASTIC_MAX_RESTARTS": "0",
    # As under a torchrun without a log folder, ``@record`` then writes to the rank's log.
    "TORCHELASTIC_ERROR_FILE": "",
}
"""What torchrun says about itself. Inherited values would describe a torchrun that has started the launcher."""


@dataclass(frozen=True, slots=True)
class Place:
    """The values that are chosen at each start of a group."""

    replica_index: int
    slot: int
    """Which slice of this machine's GPUs the group gets."""
    incarnation: str
    master_port: int
    lighthouse_address: str
    events_folder: Path
    master_host: str = "127.0.0.1"
    is_canary: bool | None = None
    """None if the run cannot be updated."""
    replaces: str = ""
    """For a successor, the running incarnation of its group."""
    fault_step: int = 0
    """The step after which the group's program has crashed or hung, or 0."""
    is_first: bool = False
    """Whether this is the group's first incarnation."""
    run_id: str = ""
    """The launcher's, which replaces any that the host has."""


def with_own_python(command: Sequence[str]) -> list[str]:
    """Return ``command``, with this process's interpreter in place of the program "python"."""
    program, *arguments = command
    return [sys.executable if program == "python" else program, *arguments]


def rank_command(run: RunFile) -> list[str]:
    """Return ``launch.command``, or ``python -m MODULE`` with its arguments."""
    if run.launch.command:
        return with_own_python(run.launch.command)
    return [
        sys.executable,
        "-m",
        run.launch.module,
        "--job.config_file",
        str(run.path),
        *run.trainer_arguments,
    ]


def preload_of(run: RunFile) -> tuple[str, ...]:
    """Return the modules that the zygote imports."""
    if run.launch.preload is not None:
        return run.launch.preload
    return (run.launch.front_end.preload,)


def common_environment(base: Mapping[str, str], run: RunFile) -> dict[str, str]:
    """Return the variables that all ranks share. ``launch.env`` overrides the launcher's environment."""
    defaults = {
        # One thread, as torchrun sets it: many ranks on one host must not each take all cores.
        "OMP_NUM_THREADS": "1",
        # torchrun's other defaults.
        "ROLE_NAME": "default",
        "TORCH_NCCL_ASYNC_ERROR_HANDLING": "1",
        "TORCHELASTIC_SIGNALS_TO_HANDLE": "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        # torch's store looks up its peers' names: a resolver that drops a query would stall a recovery for 5 s.
        "RES_OPTIONS": "timeout:1 attempts:2",
    }
    chosen = run.fault_tolerance.process_group
    # A script may start NCCL before it has a Manager, and so before anyone knows its device. Without NCCL, these do nothing.
    if run.uses_gpus or chosen == backends.AUTO:
        defaults |= TORCH_DEFAULTS | WITHOUT_RAS | RCCL_DEFAULTS
        if run.launch.is_local and run.launch.most_replicas > 1:
            defaults |= ON_ONE_MACHINE
    if run.launch.is_local:
        defaults[loopback_store.VARIABLE] = "1"
    defaults |= loopback_defaults(run, {**base, **run.launch.env})
    if run.launch.rehearse or any(entry.action not in SIGNALS for entry in run.chaos):
        defaults[fault_orders.VARIABLE] = "1"
    sizes = {
        "WORLD_SIZE": str(run.launch.ranks_per_replica),
        "LOCAL_WORLD_SIZE": str(run.launch.ranks_per_host),
        "ROLE_WORLD_SIZE": str(run.launch.ranks_per_replica),
        # torchrun's "group" is one host.
        "GROUP_WORLD_SIZE": str(run.launch.ranks_per_replica // run.launch.ranks_per_host),
        "NUM_REPLICA_GROUPS": str(run.launch.most_replicas),
        STARTING_GROUPS_VARIABLE: str(run.launch.replicas) if run.launch.is_scalable else "",
    }
    is_patched = run.launch.patch_trainers or recorder_notes.VARIABLE in run.launch.env
    return {
        **defaults,
        **base,
        **_OF_AGENT,
        **run.launch.env,
        "PYTHONUNBUFFERED": "1",
        "TORCHFT_PLUS_LAUNCHED": "1",
        STOP_GRACE_VARIABLE: str(round(1000 * run.launch.stop_grace_s)),
        **({GIVEN_VARIABLE: "=".join(run.launch.env)} if run.launch.env else {}),
        **sizes,
        # A version has its own copy of the run file, which an update replaces.
        **launch_file.variables(run.path, None if run.launch.copy_code else run.text),
        **(_startup_path({**base, **run.launch.env}) if run.launch.is_local else {}),
        **(patching_path({**base, **run.launch.env}) if is_patched else {}),
        **run.settings_variables,
    }


def loopback_defaults(run: RunFile, environment: Mapping[str, str]) -> dict[str, str]:
    """Return what keeps gloo and NCCL on loopback, unless groups of other machines can reach the Lighthouse and join."""
    lighthouse = run.fault_tolerance.lighthouse or run.lighthouse.bind
    places = lighthouse.split(",") if lighthouse else []
    is_private = all(is_address(place, 0) and is_loopback(parse_address(place)[0]) for place in places)
    if not (run.launch.is_local and is_private) or environment.get(BIND_VARIABLE):
        return {}
    # These libraries would listen at the address of the host's name, or on its first network.
    return {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}


def patching_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that make a Python patch the frameworks that it imports."""
    return _startup_path(environment) | {"TORCHFT_PLUS_PATCHES": "1"}


def _startup_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that makes a Python import our ``sitecustomize``."""
    entries = (str(STARTUP_FOLDER), environment.get("PYTHONPATH"))
    return {"PYTHONPATH": os.pathsep.join(filter(None, entries))}


def host_environment(base: Mapping[str, str], run: RunFile, slot: int) -> dict[str, str]:
    """Return ``common_environment``, in which only one slice of the machine's GPUs is visible."""
    environment = common_environment(base, run)
    if run.launch.shared_gpus:
        environment |= slice_devices(environment, 0, run.launch.shared_gpus)
    elif gpus := run.launch.ranks_per_host * run.launch.gpus_per_rank:
        environment |= slice_devices(environment, slot * gpus, gpus)
    return environment


def rank_environment(base: Mapping[str, str], run: RunFile, place: Place, rank: int) -> dict[str, str]:
    """Return a rank's environment: the variables that torchrun would set, and ours.

    Args:
        base: the launcher's environment.
        run: the run file. ``launch.env`` overrides ``base``, and the variables that identify the rank override both.
        place: where this incarnation of the group runs.
        rank: group rank.
    """
    incarnation = FIRST_INCARNATION if place.is_first else LATER_INCARNATION
    environment = host_environment(base, run, place.slot) | {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank % run.launch.ranks_per_host),
        "ROLE_RANK": str(rank),
        "GROUP_RANK": str(rank // run.launch.ranks_per_host),
        "TORCHELASTIC_RUN_ID": run.launch.env.get("TORCHELASTIC_RUN_ID", launch_of(place.incarnation)),
        "REPLICA_ID": run.all_replica_ids[place.replica_index],
        # torchft's scripts split their data by this index, and take 0 without it.
        "REPLICA_GROUP_ID": str(place.replica_index),
        "TORCHFT_PLUS_EVENTS": str(place.events_folder),
        RUN_ID_VARIABLE: place.run_id,
        **incarnation_variables(place),
        **({succession.VARIABLE: place.replaces} if place.replaces else {}),
        **({FAULT_STEP_VARIABLE: str(place.fault_step)} if place.fault_step else {}),
        **({REHEARSAL_VARIABLE: incarnation} if run.launch.rehearse else {}),
    }
    if run.launch.shared_gpus:
        number = place.slot * run.launch.ranks_per_replica + rank
        environment |= as_own_host(environment, number, run.launch.shared_gpus)
    return environment


def incarnation_variables(place: Place) -> dict[str, str]:
    """Return the variables that may differ between a group's incarnations."""
    variables = {
        "MASTER_ADDR": place.master_host,
        "MASTER_PORT": str(place.master_port),
        "TORCHFT_LIGHTHOUSE": place.lighthouse_address,
        "TORCHFT_PLUS_INCARNATION": place.incarnation,
        FIRST_START_VARIABLE: "1" if place.is_first else "",
    }
    if place.is_canary is not None:
        variables[version.CANARY_VARIABLE] = "1" if place.is_canary else ""
    return variables
