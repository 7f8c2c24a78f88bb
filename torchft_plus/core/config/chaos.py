"""The ``[[chaos]]`` entries of a run file. docs/fault-injection.md explains them."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

import fnmatch
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from lighthouse.common.event_schema import events_of
from lighthouse.history.faults import FAULTS
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import number

SIGNALS = {"kill": "SIGKILL", "stop": "SIGSTOP", "terminate": "SIGTERM", "resume": "SIGCONT"}
"""The faults that are delivered as a signal. Only these can target the Lighthouse."""
DEFAULT_FOR_S = 5.0
DEFAULT_FACTOR = 3.0
DEFAULT_JITTER = 0.5


MAX_PATTERNS = 200
"""The most distinct targets that are drawn. Each is matched against the names of all groups and workers."""


@dataclass(frozen=True, kw_only=True)
class Chaos:
    """One entry: a fault that the launcher injects once or periodically.

    Exactly one of ``at_step``, ``at_event`` and ``every_s`` is the trigger. Exactly one key of ``FAULTS`` is the fault, and its
    value is the target: "replica_1" (all its ranks), "replica_1.0" (one rank), "lighthouse", or a group that ``seed`` draws from
    all groups ("random") or from those that match a pattern ("replica_[0-3]").

    In a local run, ``kill_host`` kills the ranks of the target's host. A rank that is still alive a second after
    ``out_of_memory`` is killed. With ``fail_communicator``, a rank without a communicator waits up to ``for_s`` for
    one.
    """

    at_step: int | None = number(None, 1)
    at_event: str | None = None
    """Kind of an event in the target's own event log, such as "fetch_started".

    A name one typo away from a built-in kind is refused. Other unknown names give a warning, and fire only if the
    script emits them.
    """
    every_s: float | None = number(None, 0, above=True)
    kill: str | None = None
    stop: str | None = None
    terminate: str | None = None
    kill_host: str | None = None
    notice: str | None = None
    out_of_memory: str | None = None
    hang: str | None = None
    hang_gil: str | None = None
    hold_gil: str | None = None
    cut: str | None = None
    reset: str | None = None
    fail_communicator: str | None = None
    dead_link: str | None = None
    slow: str | None = None
    slow_compute: str | None = None
    lossy: str | None = None
    full_disk: str | None = None
    corrupt: str | None = None
    clock: str | None = None
    nan: str | None = None
    spike: str | None = None
    flip: str | None = None
    resume_after_s: float | None = number(None, 0, above=True)
    """Send SIGCONT this many seconds after ``stop``. By default the target stays frozen."""
    for_s: float | None = number(None, 0, above=True)
    """Duration of a temporary fault, in seconds. Without it, ``dead_link`` lasts as long as the target's process."""
    factor: float | None = number(None, 1, above=True, most=1000)
    """With ``slow_compute``, how many times longer the computation takes."""
    times: int | None = number(None, 1)
    """Maximum number of injections with ``every_s``."""
    jitter: float | None = number(None, 0, most=1)
    """With ``every_s``, each interval deviates by up to this fraction. 0 makes the fault exactly periodic."""
    seed: int = 0

    @property
    def action(self) -> str:
        """The kind of fault, a key of ``FAULTS``."""
        return next(name for name in FAULTS if getattr(self, name) is not None)

    @property
    def target(self) -> str:
        """The group, rank or process that gets the fault."""
        return getattr(self, self.action)


def duration_s(entry: Chaos) -> float:
    """Return how long the entry's fault lasts, if it is a temporary one."""
    return entry.for_s or (math.inf if entry.action == "dead_link" else DEFAULT_FOR_S)


def is_drawn(group: str) -> bool:
    """Return whether ``group``, the part of a target before its rank, is "random" or a pattern."""
    return group == "random" or any(sign in group for sign in "*?[")


def selected(group: str, replica_ids: Collection[str]) -> list[str]:
    """Return the ``replica_ids`` that ``group`` matches."""
    if not is_drawn(group):
        return [group] if group in replica_ids else []
    return list(replica_ids) if group == "random" else fnmatch.filter(replica_ids, group)


def respell_chaos(entry: Chaos) -> Chaos:
    """Return a checked entry with its target and event as the launcher spells them."""
    entry = replace(entry, **{entry.action: entry.target.lower()})
    kind = (entry.at_event or "").lower()
    return replace(entry, at_event=kind) if kind in event_kinds(entry) else entry


def event_kinds(entry: Chaos) -> list[str]:
    """Return the kinds of events that this package writes into the log of the entry's target."""
    return sorted(events_of(entry.target))


def check_chaos(entry: Chaos, where: str, steps: int | None) -> None:
    """Raise ConfigError unless the entry has one trigger and one fault. ``steps`` is the length of the run, if known."""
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
        raise ConfigError(f"{where}.resume_after_s applies only to stop: remove it.")
    if entry.for_s is not None and effect != "passes":
        raise ConfigError(
            f"{where}.for_s applies only to temporary faults, and {entry.action} has no duration: remove it."
        )
    if entry.factor is not None and entry.action != "slow_compute":
        raise ConfigError(f"{where}.factor applies only to slow_compute: remove it.")
    for key in ("times", "jitter"):
        if getattr(entry, key) is not None and entry.every_s is None:
            raise ConfigError(f"{where}.{key} applies only together with every_s: remove it.")
    if entry.at_step is not None and steps is not None and entry.at_step >= steps:
        raise ConfigError(
            f"{where}.at_step is {entry.at_step}, but the run ends at training.steps = {steps}: lower it."
        )


def check_targets(
    entries: Sequence[Chaos],
    replica_ids: Collection[str],
    workers: Collection[str],
    ranks: int,
    own_lighthouse: bool,
) -> None:
    """Raise ConfigError unless the target of each entry exists, and can take its fault."""
    if len({entry.target for entry in entries if is_drawn(entry.target.partition(".")[0])}) > MAX_PATTERNS:
        raise ConfigError(f"[[chaos]] has more than {MAX_PATTERNS} different patterns, which is the limit.")
    checked: set[tuple[str, bool, bool]] = set()
    for index, entry in enumerate(entries):
        name = f"chaos[{index}].{entry.action}"
        case = (entry.target, entry.action in SIGNALS, entry.at_event is None)
        if case not in checked and not is_for_workers(entry, name, workers, replica_ids):
            check_target(entry, name, replica_ids, ranks, own_lighthouse)
        checked.add(case)


def is_for_workers(entry: Chaos, name: str, workers: Collection[str], replica_ids: Collection[str]) -> bool:
    """Return whether the entry targets workers. Raises ConfigError if it cannot. ``name`` is the key, for the message."""
    if entry.target == "random" or not selected(entry.target, workers):
        return False
    subject = f'{name} is "{entry.target}"'
    if selected(entry.target, replica_ids):
        raise ConfigError(f"{subject}, which matches both groups and workers: write one entry for each.")
    if entry.action not in SIGNALS:
        raise ConfigError(f"{subject}, but a worker takes only kill, stop and terminate: use one of these.")
    if entry.at_event is not None:
        raise ConfigError(f"{subject}, but a worker has no event log for at_event: use at_step or every_s.")
    return True


def check_target(
    entry: Chaos, name: str, replica_ids: Collection[str], ranks: int, own_lighthouse: bool
) -> None:
    """Raise ConfigError unless the entry's target exists in the run. ``name`` is the key, for the message."""
    group, _, rank = entry.target.partition(".")
    if entry.target == "lighthouse":
        if not own_lighthouse:
            raise ConfigError(
                f'{name} is "lighthouse", but the launcher does not start the Lighthouse of this run: remove the entry.'
            )
        if entry.action not in SIGNALS:
            raise ConfigError(
                f'{name} is "lighthouse", which takes only kill, stop and terminate: name a group.'
            )
    elif not selected(group, replica_ids):
        raise ConfigError(
            f'{name} is "{entry.target}", expected replica_0 to replica_{len(replica_ids) - 1}'
            ' (or one rank of it, as "replica_0.0"), "lighthouse", "random" or the name of a worker.'
        )
    elif is_drawn(group) and entry.at_event is not None:
        raise ConfigError(f'{name} is "{group}", but at_event watches one target\'s log: name the target.')
    elif "." in entry.target and not (rank.isdecimal() and int(rank) < ranks):
        raise ConfigError(f'{name} is "{entry.target}", but {group} has ranks 0 to {ranks - 1} only.')


def _listed(names: Sequence[str]) -> str:
    return " and ".join(names) if names else "none"
