"""The ``[[chaos]]`` entries of a run file. docs/fault-injection.md explains them."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from collections.abc import Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from lighthouse.common.event_schema import events_of
from lighthouse.compat.events import RENAMED_KINDS
from lighthouse.history.faults import FAULTS
from torchft_plus.config.strict_table import ConfigError, number

SIGNALS = {"kill": "SIGKILL", "stop": "SIGSTOP", "terminate": "SIGTERM", "resume": "SIGCONT"}
"""The faults that are a signal. Only these can strike the Lighthouse."""
DEFAULT_FOR_S = 5.0


@dataclass(frozen=True, kw_only=True)
class Chaos:
    """One entry: a fault that the launcher makes, once or again and again.

    Exactly one of ``at_step``, ``at_event`` and ``every_s`` says when. Exactly one key of ``FAULTS`` says what, and its value
    says whom: "replica_1" (all its ranks), "replica_1.0" (one rank), "lighthouse", or a group that ``seed`` draws among all
    ("random") or among those that fit a pattern ("replica_[0-3]").
    """

    at_step: int | None = number(None, 1)
    at_event: str | None = None
    """Kind of an event in the target's own event log, such as "fetch_started"."""
    every_s: float | None = number(None, 0, above=True)
    kill: str | None = None
    stop: str | None = None
    terminate: str | None = None
    kill_host: str | None = None
    out_of_memory: str | None = None
    hold_gil: str | None = None
    cut: str | None = None
    reset: str | None = None
    slow: str | None = None
    lossy: str | None = None
    full_disk: str | None = None
    corrupt: str | None = None
    clock: str | None = None
    nan: str | None = None
    flip: str | None = None
    resume_after_s: float | None = number(None, 0, above=True)
    """SIGCONT so long after ``stop``; without it the target stays frozen."""
    for_s: float | None = number(None, 0, above=True)
    """How long a fault lasts that passes by itself."""
    times: int | None = number(None, 1)
    """With ``every_s``: how often at most."""
    seed: int = 0

    @property
    def action(self) -> str:
        """What is done to the target."""
        return next(name for name in FAULTS if getattr(self, name) is not None)

    @property
    def target(self) -> str:
        """Whom it is done to."""
        return getattr(self, self.action)


def is_drawn(group: str) -> bool:
    """True if ``group``, the part of a target before its rank, stands for one of several."""
    return group == "random" or any(sign in group for sign in "*?[")


def selected(group: str, replica_ids: Sequence[str]) -> list[str]:
    """Those of ``replica_ids`` that ``group`` may stand for."""
    return [name for name in replica_ids if group == "random" or fnmatchcase(name, group)]


def respell_chaos(entry: Chaos, where: str) -> tuple[Chaos, list[str]]:
    """Return a checked entry with its target and event as the launcher spells them, and a warning for an old name."""
    entry = replace(entry, **{entry.action: entry.target.lower()})
    kind = (entry.at_event or "").lower()
    if kind in RENAMED_KINDS:
        warning = f'{where}.at_event = "{kind}" is deprecated: use "{RENAMED_KINDS[kind]}"'
        return replace(entry, at_event=RENAMED_KINDS[kind]), [warning]
    return replace(entry, at_event=kind) if kind in event_kinds(entry) else entry, []


def event_kinds(entry: Chaos) -> list[str]:
    """Return the kinds of events that this package writes into the log of the entry's target."""
    return sorted(events_of(entry.target))


def check_chaos(entry: Chaos, where: str, steps: int | None) -> None:
    """Raise ConfigError unless the entry says one time and one fault. ``steps`` is the length of the run, if known."""
    moments = [key for key in ("at_step", "at_event", "every_s") if getattr(entry, key) is not None]
    if len(moments) != 1:
        raise ConfigError(
            f"{where} needs exactly one of at_step, at_event, every_s; it has {_listed(moments)}."
        )
    actions = [key for key in FAULTS if getattr(entry, key) is not None]
    if len(actions) != 1:
        raise ConfigError(f"{where} needs exactly one of {', '.join(FAULTS)}; it has {_listed(actions)}.")
    effect = FAULTS[entry.action].effect
    if entry.resume_after_s is not None and effect != "freezes":
        raise ConfigError(f"{where}.resume_after_s only makes sense with stop: remove it.")
    if entry.for_s is not None and effect != "passes":
        raise ConfigError(
            f"{where}.for_s makes no sense with {entry.action}, which does not pass: remove it."
        )
    if entry.times is not None and entry.every_s is None:
        raise ConfigError(f"{where}.times only makes sense with every_s: remove it.")
    if entry.at_step is not None and steps is not None and entry.at_step >= steps:
        raise ConfigError(
            f"{where}.at_step is {entry.at_step}, but the run ends at training.steps = {steps}: lower it."
        )


def check_target(
    entry: Chaos, name: str, replica_ids: Sequence[str], ranks: int, own_lighthouse: bool
) -> None:
    """Raise ConfigError unless the run has the target of the entry, whose key is called ``name``."""
    group, _, rank = entry.target.partition(".")
    if entry.target == "lighthouse":
        if not own_lighthouse:
            raise ConfigError(
                f'{name} is "lighthouse", but the launcher does not start it here: remove the entry.'
            )
        if entry.action not in SIGNALS:
            raise ConfigError(
                f'{name} is "lighthouse", which takes only kill, stop and terminate: name a group.'
            )
    elif not selected(group, replica_ids):
        raise ConfigError(
            f'{name} is "{entry.target}", expected replica_0 to replica_{len(replica_ids) - 1}'
            ' (or one rank of it, as "replica_0.0"), "lighthouse" or "random".'
        )
    elif is_drawn(group) and entry.at_event is not None:
        raise ConfigError(f'{name} is "{group}", but at_event watches one target\'s log: name the target.')
    elif "." in entry.target and not (rank.isdecimal() and int(rank) < ranks):
        raise ConfigError(f'{name} is "{entry.target}", but {group} has ranks 0 to {ranks - 1} only.')


def _listed(names: Sequence[str]) -> str:
    return " and ".join(names) if names else "none"
