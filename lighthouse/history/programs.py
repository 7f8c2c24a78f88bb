"""Finds the groups that run another program than they should, and the updates that did not complete. Pure, with bounded memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple, cast

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from lighthouse.history.units import first_few

_MOST_PARTS = 100_000
_MOST_GROUPS = 64
_UNAPPLIED = {"reverted": "was reverted", "failed": "is unfinished"}
ALTERNATIVES = "|"
"""Separates the digests of a source file, with and without its comments. Two files are equal if they share one."""


def changed_parts(first: Mapping[str, object], own: Mapping[str, object]) -> list[str]:
    """Return the parts that both fingerprints have, with different values. Groups may import different modules."""
    return sorted(name for name, value in own.items() if _differs(name, first.get(name, value), value))


def _differs(name: str, first: object, own: object) -> bool:
    if name.endswith(".py"):
        return set(str(first).split(ALTERNATIVES)).isdisjoint(str(own).split(ALTERNATIVES))
    return first != own


def some(names: Iterable[str]) -> str:
    """List the first few of ``names``."""
    return first_few(sorted(names))


class _Contribution(NamedTuple):
    """The commits that a version's gradients are part of."""

    first_step: int
    last_quorum_id: int


class Programs:
    """Compares the ranks' ``program`` events. Each version of an updated run is compared only with itself."""

    def __init__(self) -> None:
        self._first: dict[int, dict[str, object]] = {}
        """By version, the value with which each part was first reported."""
        self._groups: set[str] = set()
        self._changed: set[str] = set()
        self._has_launcher = False
        self._matched: set[str] = set()
        """The groups that have once reported the run's program."""
        self._is_known = False
        self._unapplied: dict[int, str] = {}
        """By version, how an update that did not complete has ended."""
        self._unaudited: set[int] = set()
        """The reverted versions after which a group has started without an audit."""
        self._counted: dict[int, _Contribution] = {}
        """The versions whose gradients are part of the present weights."""

    def add(self, event: Event) -> str | None:
        """Process one event, and return a message if it shows a difference."""
        self._has_launcher |= event.replica_id == "launcher"
        if event.kind == "commit" and event.fields.get("contributed"):
            self._count(event.integer("version"), event.integer("step"), event.integer("quorum_id"))
        elif event.kind == "update" and event.text("state") == "unaudited":
            self._unaudited.add(event.integer("version"))
        elif event.kind == "update" and (outcome := _UNAPPLIED.get(event.text("state"))):
            self._unapplied[event.integer("version")] = outcome
        found = event.fields.get("parts") if event.kind == "program" else None
        if not isinstance(found, dict):
            return None
        parts = cast("dict[str, object]", found)
        first = self._first.setdefault(event.integer("version"), {})
        changed = changed_parts(first, parts)
        if len(first) < _MOST_PARTS:
            first.update({name: value for name, value in parts.items() if name not in first})
        if not changed:
            self._matched.add(event.replica_id)
            return None
        # Hosts may have other packages from the start, and groups that the user starts may have their own settings.
        has_same_settings = self._has_launcher or event.replica_id in self._matched
        self._is_known |= any(
            name.endswith(".py") or (has_same_settings and not name.startswith("package "))
            for name in changed
        )
        if len(self._groups) < _MOST_GROUPS:
            self._groups.add(event.replica_id)
        self._changed.update(changed)
        return (
            f"{event.replica_id} runs another program than the run began with: it differs in {some(changed)}"
        )

    def only_one(self) -> dict[str, str]:
        """Return the fingerprint of the run's program. It is empty if the ranks have reported none, or several."""
        if self._changed or len(self._first) != 1:
            return {}
        (parts,) = self._first.values()
        return {name: str(value) for name, value in parts.items()}

    def changed_from(self, earlier: Mapping[str, str]) -> set[str]:
        """Return the parts in which any rank's program differs from an ``earlier`` fingerprint."""
        changed = {name for parts in self._first.values() for name in changed_parts(earlier, parts)}
        if len(self._first) > 1:  # An update can also change the arguments, which no fingerprint has.
            changed.add("an update")
        return changed | self._changed

    def _count(self, version: int, step: int, quorum_id: int) -> None:
        """Note a contribution. If a later quorum repeats all of a version's steps, the run has resumed from before them."""
        self._counted = {
            number: counted
            for number, counted in self._counted.items()
            if step > counted.first_step or quorum_id <= counted.last_quorum_id
        }
        known = self._counted.get(version, _Contribution(step, quorum_id))
        self._counted[version] = _Contribution(
            min(step, known.first_step), max(quorum_id, known.last_quorum_id)
        )

    def reservations(self) -> list[Reservation]:
        """Return the caveats for the verdict."""
        found: list[Reservation] = []
        for version, outcome in self._unapplied.items():
            traces = ", and that version's gradients are in the result" * (version in self._counted)
            traces += ", and a group has restarted since without an audit" * (version in self._unaudited)
            code = Code.UPDATE_LEFT_TRACES if traces else Code.UPDATE_NOT_APPLIED
            is_guess = version in self._unaudited and version not in self._counted
            found.append(Reservation(code, f"the update to version {version} {outcome}{traces}", is_guess))
        if self._groups:
            found.append(
                Reservation(
                    Code.OTHER_PROGRAM,
                    f"{some(self._groups)} ran another program, which differs in {some(self._changed)}",
                    is_guess=not self._is_known,
                )
            )
        return found
