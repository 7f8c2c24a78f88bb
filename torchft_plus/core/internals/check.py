"""Compares the table with the installed packages, before the first step. It compares names, not behavior."""

from __future__ import annotations

import functools
import logging
import re
from collections.abc import Iterable

from torchft_plus.core.internals import lookup, versions
from torchft_plus.core.internals.entry import Feature as Feature
from torchft_plus.core.internals.entry import Names
from torchft_plus.core.internals.table import TABLE
from torchft_plus.core.process.settings_error import SettingsError

logger = logging.getLogger(__name__)

_STANDALONE = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}
_SHOWN = 3


@functools.cache
def require(feature: Feature, lightning: str = "lightning", only_module: str = "") -> bool:
    """Check the entries of ``feature``, once in a process. Return False, after a warning, if one of them falls back.

    Args:
        feature: what the job is about to use.
        lightning: the distribution of Lightning that it uses.
        only_module: check only the names in this module, because others may be in the middle of their import.

    Raises:
        SettingsError: a name is missing. The message has the name, the installed version and the fix.
    """
    needed: list[Names] = []
    is_complete = True
    for entry in TABLE:
        if feature not in entry.checked_by:
            continue
        names = [one if lightning == "lightning" else _standalone(one) for one in entry.names]
        names = [one for one in names if only_module in ("", one.owner.partition(":")[0])]
        if not entry.falls_back:
            needed += names
        elif problem := describe(names):
            logger.warning("%s The job continues. %s", problem, entry.if_wrong)
            is_complete = False
    if problem := describe(needed):
        raise SettingsError(problem)
    return is_complete


def describe(names: Iterable[Names]) -> str:
    """Return a message about the first few of ``names`` that are missing, or "" if none is."""
    found: dict[str, list[str]] = {}
    for one in names:
        if is_needed(one):
            for mismatch in lookup.mismatches(one):
                found.setdefault(versions.package_of(one.owner), []).append(mismatch)
    return " ".join(mismatch_message(package, list(dict.fromkeys(texts))) for package, texts in found.items())


def is_needed(names: Names) -> bool:
    """Return whether we use ``names`` in the installed version of their package."""
    if not (names.since or names.before):
        return True
    version = versions.installed(versions.package_of(names.owner))
    numbers = tuple(map(int, re.findall(r"\d+", version)))
    return bool(numbers) and names.since <= numbers and (not names.before or numbers < names.before)


def mismatch_message(package: str, mismatches: list[str]) -> str:
    """Return the message for these ways in which the installed ``package`` differs from what we expect."""
    more = f"; and {len(mismatches) - _SHOWN} more" if len(mismatches) > _SHOWN else ""
    return (
        f"{package} {versions.installed(package) or '(unknown version)'} differs from what torchft-plus expects:"
        f" {'; '.join(mismatches[:_SHOWN])}{more}. Upgrade torchft-plus, or install {versions.requirement(package)}"
        " (docs/internals.md)."
    )


def _standalone(names: Names) -> Names:
    return names._replace(owner=re.sub(r"^lightning\.\w+", lambda root: _STANDALONE[root[0]], names.owner))
