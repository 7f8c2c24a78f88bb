"""Describes how this group was started, so that the Lighthouse can tell runs apart (rule L14).

Only digests leave the process, because a command may contain secrets.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Sequence

from torch.optim import Optimizer

from lighthouse.common.events import ENVIRONMENT_VARIABLE as EVENTS_VARIABLE
from lighthouse.common.messages import Identity
from lighthouse.core import run_traits
from torchft_plus.core.config.options import Options
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process.command import Command
from torchft_plus.core.process.launch_id import launch_id
from torchft_plus.core.process.named_files import settings_in_files


def _ending_in(words: str) -> re.Pattern[str]:
    return re.compile(rf"(^|[-_.])({words})$", re.IGNORECASE)


_SEED = _ending_in("seed")
_RATE = _ending_in("lr|learning.rate")
_PLACE = _ending_in(
    "replica|group|(replica|group).(id|index|rank|size)|(num.)?(replicas|groups)|(local|node).rank"
)
_OPTIONS = ("lr", "betas", "eps", "weight_decay", "momentum")
"""The optimizer's options that count. Others, such as ``fused``, may depend on a group's hardware."""


def describe(
    settings: Settings, optimizers: Iterable[Optimizer], groups: int | None, windowed: bool
) -> Identity:
    """Return this group's identity. ``groups`` is the number of groups that share the data, if it is known."""
    given = _given()
    traits = _traits_of_command(given)
    options = [_options(optimizer) for optimizer in optimizers]
    optimizer_trait = run_traits.INNER_OPTIMIZER if windowed else run_traits.OPTIMIZER
    traits[optimizer_trait] = _digest((traits[run_traits.RATE], options))
    if groups is not None:
        traits[run_traits.GROUPS] = _digest(groups)
    if settings.has_watchdog:
        traits[run_traits.LAUNCHER] = _digest(launch_id())
    launch, attempt = _torchrun()
    command = "" if settings.has_watchdog else _command()
    return Identity(traits, launch, attempt, is_named=settings.job_id != Options().job_id, command=command)


def is_among(late: Sequence[str], replica_id: str) -> bool:
    """Return whether this process restarts one of the groups that the Lighthouse lists as ``late``."""
    if not late:
        return False
    launch, attempt = _torchrun()
    if attempt > 0 and launch in late:
        return True
    return run_traits.restart_key(replica_id, _traits_of_command(_given())) in late


def _given() -> list[tuple[str, str]]:
    """Return the names and values of the command's flags, of its files' keys, and of variables for seeds and rates."""
    command = Command(sys.argv)
    keys = [(name.partition(" in ")[0], value) for name, value in settings_in_files(command)]
    return [*command.flags(), *keys, *_variables()]


def _variables() -> list[tuple[str, str]]:
    # Lightning sets this variable itself, possibly at random.
    names = sorted(os.environ.keys() - {"PL_GLOBAL_SEED"})
    return [(name, os.environ[name]) for name in names if _SEED.search(name) or _RATE.search(name)]


def _command() -> str:
    """Return ``Identity.command``. A rate counts, since it tells the tasks of a sweep apart. A restart may draw a new seed."""
    given = [*Command(sys.argv).flags(), *_variables()]
    return _with_folders([(name, value) for name, value in given if not _is_named(name, _SEED, _PLACE)])


def _is_named(name: str, *kinds: re.Pattern[str]) -> bool:
    return any(kind.search(name) for kind in kinds)


def _with_folders(command: list[tuple[str, str]]) -> str:
    return _digest((sys.argv[:1], command, _working_folder(), os.environ.get(EVENTS_VARIABLE)))


def _traits_of_command(given: Sequence[tuple[str, str]]) -> dict[str, str]:
    command = [(name, value) for name, value in given if not _is_named(name, _SEED, _RATE, _PLACE)]
    return {
        run_traits.RATE: _digest([value for name, value in given if _RATE.search(name)]),
        run_traits.SEED: _digest([value for name, value in given if _SEED.search(name)]),
        run_traits.COMMAND: _with_folders(command),
    }


def _working_folder() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _options(optimizer: Optimizer) -> list[str]:
    """Return the constructor's numbers. Unlike those of ``param_groups``, no scheduler or checkpoint changes them."""
    defaults = getattr(optimizer, "defaults", dict[str, object]())
    values = [defaults.get(name) for name in _OPTIONS]
    return [
        type(optimizer).__name__,
        *(repr(value) for value in values if type(value) in (int, float, tuple)),
    ]


def _torchrun() -> tuple[str, int]:
    """Return ``launch`` and ``attempt``. Each torchrun creates a log folder with a random name; its run id may be fixed."""
    found = re.fullmatch(
        r"(.+)/attempt_(\d{1,9})/\d+/error\.json", os.environ.get("TORCHELASTIC_ERROR_FILE", "")
    )
    return (_digest(found[1]), int(found[2])) if found else ("", 0)


def _digest(value: object) -> str:
    return hashlib.sha256(ascii(value).encode()).hexdigest()[:16]
