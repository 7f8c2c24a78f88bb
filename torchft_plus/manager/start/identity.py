"""Describes how this group was started, so that the Lighthouse can tell runs apart (rule L14).

Only digests leave the process, because a command may contain secrets.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence

from torch.optim import Optimizer

from lighthouse.common.events import ENVIRONMENT_VARIABLE as EVENTS_VARIABLE
from lighthouse.common.messages import Identity
from lighthouse.core import kinship
from torchft_plus.config.options import Options
from torchft_plus.manager.settings import Settings
from torchft_plus.process.launch_id import launch_id
from torchft_plus.process.loaded_program import settings_in_files


def _ending_in(words: str) -> re.Pattern[str]:
    return re.compile(rf"(^|[-_.])({words})$", re.IGNORECASE)


_SEED = _ending_in("seed")
_RATE = _ending_in("lr|learning.rate")
_PLACE = _ending_in("replica|group|(replica|group).(id|index|rank)|(local|node).rank")
_OPTIONS = ("lr", "betas", "eps", "weight_decay", "momentum")
"""Others, such as ``fused``, may depend on a group's hardware."""


def describe(
    settings: Settings, optimizers: Iterable[Optimizer], groups: int | None, windowed: bool
) -> Identity:
    """Return this group's identity. ``groups`` is the number of groups that share the data, if it is known."""
    given = [
        *_flags(sys.argv[1:]),
        *((name.partition(" in ")[0], value) for name, value in settings_in_files()),
    ]
    given += sorted(item for item in os.environ.items() if _SEED.search(item[0]) or _RATE.search(item[0]))
    command = [(name, value) for name, value in given if not (_SEED.search(name) or _PLACE.search(name))]
    rates = [value for name, value in given if _RATE.search(name)]
    traits: dict[str, object] = {
        kinship.SEED: [value for name, value in given if _SEED.search(name) and name != "PL_GLOBAL_SEED"],
        kinship.COMMAND: (sys.argv[:1], command, _working_folder(), os.environ.get(EVENTS_VARIABLE)),
        kinship.INNER_OPTIMIZER if windowed else kinship.OPTIMIZER: (rates, [*map(_options, optimizers)]),
    }
    if groups is not None:
        traits[kinship.GROUPS] = groups
    if settings.has_watchdog:
        traits[kinship.LAUNCHER] = launch_id()
    digests = {name: _digest(value) for name, value in traits.items()}
    launch, attempt = _torchrun()
    return Identity(digests, launch, attempt, is_named=settings.job_id != Options().job_id)


def _flags(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each word with the flag that it belongs to. ``--name value`` and ``--name=value`` give the same."""
    flag = ""
    for word in words:
        name, equals, value = word.partition("=")
        if equals:
            yield name, ""
            yield name, value
            flag = ""
        elif word.startswith("--"):
            yield word, ""
            flag = word
        else:
            yield flag, word
            flag = ""


def _working_folder() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def _options(optimizer: Optimizer) -> list[str]:
    """Return the constructor's numbers. Unlike those of ``param_groups``, no scheduler or checkpoint changes them."""
    values = map(getattr(optimizer, "defaults", dict[str, object]()).get, _OPTIONS)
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
