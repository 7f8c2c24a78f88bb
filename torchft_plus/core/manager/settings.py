"""A Manager's settings, resolved from its arguments first, and then from the environment of torchrun and torchft."""

from __future__ import annotations

import itertools
import logging
import multiprocessing
import os
import secrets
import socket
import sys
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from lighthouse.common.addresses import NAME_RULE, candidates, is_name, parse_address, route_to
from lighthouse.common.deadlines import START_S
from lighthouse.common.security import Security, SecurityError, given_security, with_token
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.communicators.bind import numeric
from torchft_plus.core.config.autosave_location import expand_autosave
from torchft_plus.core.config.options import (
    DEFAULT_AUTOSAVE_VARIABLE,
    STOP_GRACE_VARIABLE,
    Options,
    resolve_options,
)
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.manager.start.other_groups import ONLY_GROUP, sign_of_other_groups
from torchft_plus.core.process import deadlines, succession, version
from torchft_plus.core.process.settings_error import SettingsError as SettingsError

logger = logging.getLogger(__name__)

NAME_RESOLVES_MS = round(1000 * START_S)
"""The wait for the Lighthouse's host name to resolve. Then the Manager raises an error."""
_LOOK_UP_S = 0.5


@dataclass(slots=True)
class SharedTimeouts:
    """The timeouts in force on one rank. Components keep this object and read ``current`` at each use.

    The control thread replaces ``current`` when the Lighthouse sends its own values.
    """

    current: Timeouts


@dataclass(frozen=True, kw_only=True)
class Settings(Options):
    """A rank's options, its identity in the run, and the addresses that it uses."""

    lighthouse_address: str
    replica_id: str
    incarnation: str
    group_rank: int
    group_world_size: int
    store_address: str
    """Store of the group's ranks (torchrun's), "host:port"; empty for a group of one."""
    leader_key: str
    """The key of the leader's address in that store."""
    bind_host: str
    bind_was_given: bool
    min_replica_size: int
    timeouts: Timeouts
    """The configured timeouts. The Lighthouse's override them later: see ``SharedTimeouts``."""
    security: Security
    has_watchdog: bool = False
    """Whether our launcher has started this rank."""
    version: int = 0
    """The version of the program, if the launcher can update the run, and otherwise 0. See ``process.version``."""
    canary: bool = False
    """Whether this incarnation must pass an audit before its gradients count."""
    predecessor: str = ""
    """The running incarnation of this group that the launcher wants this one to replace, or empty."""
    default_autosave: str = ""
    """The launcher's folder for autosaves, which applies unless ``autosave`` is set. If both agree, it has set that too."""
    stop_grace_ms: int = deadlines.DEFAULT_STOP_GRACE_MS
    """The launcher's ``stop_grace_s``, which decides whether a leaving group finishes its window."""

    @classmethod
    def resolve(
        cls,
        *,
        min_replica_size: int,
        replica_id: str | None = None,
        lighthouse_address: str | None = None,
        group_rank: int | None = None,
        group_world_size: int | None = None,
        store_host: str | None = None,
        store_port: int | None = None,
        bind_host: str | None = None,
        security: Security | None = None,
        environment: Mapping[str, str] | None = None,
        may_run_alone: bool = False,
        resolved: Options | None = None,
        **options: Any,
    ) -> Settings:
        """Build the settings, taking missing arguments from the environment. ``options`` are fields of ``Options``.

        ``resolved`` replaces them if a run file has been read, together with the variables and the command line.
        With ``may_run_alone``, a job of one group needs no Lighthouse address. ``manager.start.alone`` then completes the settings.

        Raises:
            SettingsError: If a setting is missing or invalid, or conflicts with another.
            ConnectionError: If the Lighthouse's host name does not resolve within 30 minutes.
        """
        env = os.environ if environment is None else environment
        run_arguments = {
            "lighthouse_addr": lighthouse_address,
            "replica_id": replica_id,
            "job_id": options.get("job_id"),
            "min_replica_size": min_replica_size if min_replica_size > 1 else None,
        }
        lighthouse_address = lighthouse_address or env.get("TORCHFT_LIGHTHOUSE", "")
        if not lighthouse_address and "RANK" not in env:
            # Lightning and torch.multiprocessing start ranks without this variable.
            world = _torch_world()
            if world is not None:
                env = {**env, "RANK": str(world.rank), "WORLD_SIZE": str(world.size)}
        rank = _integer(env, "RANK", 0) if group_rank is None else group_rank
        world_size = _integer(env, "WORLD_SIZE", 1) if group_world_size is None else group_world_size
        if not lighthouse_address:
            sign = _why_not_alone(env, world_size, run_arguments)
            if sign or not may_run_alone:
                because = f", and the script cannot run alone because {sign}" if sign else ""
                raise SettingsError(
                    f"no Lighthouse address{because}: start it with"
                    " `torchft-plus run`, or start a `torchft-plus lighthouse` and set TORCHFT_LIGHTHOUSE=host:port"
                )
            replica_id = ONLY_GROUP
        if not 0 <= rank < world_size:
            raise SettingsError(
                f"rank {rank} is out of range for WORLD_SIZE {world_size}: set RANK to a value from 0 to {world_size - 1}"
            )
        host = store_host or env.get("MASTER_ADDR", "")
        port = _integer(env, "MASTER_PORT", 0) if store_port is None else store_port
        if world_size > 1 and not (host and port):
            raise SettingsError(
                "MASTER_ADDR and MASTER_PORT are needed to find the other ranks of the group: launch the script with torchrun"
            )
        if env.get("TORCHFT_PLUS_LAUNCHED"):
            # The launcher watches, restarts and reports a group under its own name for it.
            replica_id = env.get("REPLICA_ID") or replica_id
        # Digits at the end of a name are the group's index, and a group that has one waits for group 0.
        name = replica_id or env.get("REPLICA_ID") or f"replica_{uuid.uuid4().hex[:8]}_unnamed"
        try:
            chosen = _with_expanded_paths(resolved or resolve_options(options, env), env)
            timeouts = Timeouts(chosen.timeout_ms, chosen.outage_limit_ms)
        except ValueError as error:
            raise SettingsError(str(error)) from error
        for field, value in (("replica_id", name), ("job_id", chosen.job_id)):
            if not is_name(value):
                raise SettingsError(f"{field} {value!r} is not {NAME_RULE}")
        if min_replica_size < 1:
            raise SettingsError(f"min_replica_size is {min_replica_size}: it must be at least 1")
        try:
            given = given_security(env) if security is None else security
            security = _with_token(given, is_only_process=not lighthouse_address and world_size == 1)
        except SecurityError as error:
            raise SettingsError(str(error)) from error
        given_bind = bind_host or env.get("TORCHFT_PLUS_BIND")
        return cls(
            lighthouse_address=lighthouse_address,
            replica_id=name,
            incarnation=env.get("TORCHFT_PLUS_INCARNATION") or uuid.uuid4().hex,
            group_rank=rank,
            group_world_size=world_size,
            store_address=f"{host}:{port}" if world_size > 1 else "",
            leader_key=f"torchft_plus/{name}/leader",
            bind_host=_bind_host(given_bind, lighthouse_address),
            bind_was_given=bool(given_bind),
            min_replica_size=min_replica_size,
            timeouts=timeouts,
            security=security,
            has_watchdog=bool(env.get("TORCHFT_PLUS_LAUNCHED")),
            version=_integer(env, version.VARIABLE, 0),
            canary=bool(env.get(version.CANARY_VARIABLE)),
            predecessor=env.get(succession.VARIABLE, ""),
            default_autosave=env.get(DEFAULT_AUTOSAVE_VARIABLE, ""),
            stop_grace_ms=_integer(env, STOP_GRACE_VARIABLE, cls.stop_grace_ms),
            **chosen.options(),
        )


def _with_expanded_paths(options: Options, env: Mapping[str, str]) -> Options:
    """Expand the variables in the autosave's path.

    A script may have computed a name with a dollar sign, so an unknown variable is only a warning here.
    """
    paths = Expander(env, elsewhere=True)
    autosave = expand_autosave(options.autosave, paths, "autosave")
    for warning in paths.warnings:
        logger.warning("%s", warning)
    return replace(options, autosave=autosave)


class _World(NamedTuple):
    rank: int
    size: int


def _torch_world() -> _World | None:
    """Return this process's rank and the size of the default process group, if there is one."""
    dist = sys.modules.get("torch.distributed")
    if dist is None or not dist.is_available() or not dist.is_initialized():
        return None
    return _World(dist.get_rank(), dist.get_world_size())


def _with_token(given: Security, is_only_process: bool) -> Security:
    """Like ``with_token``, but a run of one process has nobody to share a token with, and so needs no file."""
    try:
        return with_token(given)
    except SecurityError:
        if not is_only_process:
            raise
        return replace(given, token=secrets.token_hex(32))


def _why_not_alone(env: Mapping[str, str], world_size: int, arguments: Mapping[str, object]) -> str:
    """Return the first sign that the job has further groups, or an empty string. Any argument that is not None is one."""
    for name, value in arguments.items():
        if value is not None:
            return f"its Manager has {name}={value!r}"
    ranks_in_environment = _integer(env, "WORLD_SIZE", 0)
    world = _torch_world()
    ranks_in_torch = 0 if world is None else world.size
    for ranks in (ranks_in_environment, ranks_in_torch):
        if ranks > world_size:
            return f"its Manager covers {world_size} of the job's {ranks} ranks"
    is_spawned_alone = world_size == 1 and multiprocessing.parent_process() is not None
    if is_spawned_alone and not env.keys() & {"RANK", "NUM_REPLICA_GROUPS"}:
        return "it may be one of several spawned workers (if not, set NUM_REPLICA_GROUPS=1)"
    return sign_of_other_groups(env, world_size)


def _integer(env: Mapping[str, str], name: str, default: int) -> int:
    text = env.get(name)
    if not text:
        return default
    try:
        return int(text)
    except ValueError:
        raise SettingsError(f"{name} is {text!r}: it must be a whole number") from None


def _bind_host(wanted: str | None, lighthouse_address: str) -> str:
    """Return the numeric address to listen on. It is empty if none is ``wanted`` and there is no Lighthouse address."""
    if not wanted:
        return _own_host(lighthouse_address, NAME_RESOLVES_MS) if lighthouse_address else ""
    try:
        return numeric(wanted)
    except ValueError as error:
        raise SettingsError(str(error)) from error


def _own_host(lighthouse_address: str, timeout_ms: int) -> str:
    """Return the numeric address of the interface that leads to the Lighthouse; loopback in a local run.

    It is numeric because a name lookup occasionally costs seconds, when the resolver drops a query.
    """
    try:
        return _route(lighthouse_address, timeout_ms)
    except socket.gaierror as error:
        raise ConnectionError(
            f"the host name in the Lighthouse address {lighthouse_address!r} did not resolve within {timeout_ms} ms"
            f" ({error.strerror}): correct TORCHFT_LIGHTHOUSE, or start the Lighthouse first"
        ) from error
    except (ValueError, OSError) as error:
        raise SettingsError(f"Lighthouse address {lighthouse_address!r}: {error}; write host:port") from error


def _route(address: str, timeout_ms: int) -> str:
    """Find the local address that leads to ``address``, retrying a host name that does not resolve.

    A scheduler registers a service's name when it starts the service, which may be after this process.
    """
    end_s = time.monotonic() + timeout_ms / 1000
    for attempt in itertools.count():
        choices = candidates(address)
        host, port = parse_address(choices[attempt % len(choices)])
        try:
            return route_to(host, port)
        except socket.gaierror:
            if time.monotonic() >= end_s:
                raise
            if not attempt:
                logger.warning(
                    "the Lighthouse's host name %r does not resolve yet: retrying for %d ms", host, timeout_ms
                )
            time.sleep(_LOOK_UP_S / len(choices))
    raise AssertionError("the loop has no end")
