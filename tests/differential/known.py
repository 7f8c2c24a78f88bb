"""The jobs that cannot get the stock job's model today, and so end with status 9 or 2.

The list is strict: a case that an entry describes must fail in that way, and in no other.

Whoever fixes a defect deletes its entry. Its cases are then drawn like all others.
"""

from __future__ import annotations

from dataclasses import dataclass

ORACLE = "oracle"
"""The check that status 0 implies the stock job's weights and curves. No entry can excuse it."""


@dataclass(frozen=True)
class Known:
    """A defect of the product.

    Attributes:
        name: what goes wrong.
        when: arguments of ``Case.has``.
        fails: the check of ``judge.py`` that always fails.
        may_fail: the checks that can fail as a consequence.
        code: the reservation with which the run must admit it, or for which it stops.
        status: that of the last launch, which is never 0.
    """

    name: str
    when: dict
    fails: str
    code: str
    may_fail: tuple[str, ...] = ()
    status: int = 9


_READ_AHEAD = ("torch", "webdataset", "torchdata", "one_buffer")
_NOT_TRAINED = ("samples", "files")
"""A run that stops lacks later steps and their files. All weights that it has saved must be right."""
KNOWN: list[Known] = [
    Known(
        "a plain loop reads a stream one batch ahead, so a change to it takes effect late",
        {"front_end": "plain", "data": "stream", "curriculum": True, "reader": _READ_AHEAD},
        fails="samples",
        may_fail=("weights",),
        code="data_change_late",
    ),
    Known(
        "an autosave lacks a change that reaches a stream through an enclosing variable",
        {
            "front_end": "accelerate",
            "shuffle_buffer": True,
            "curriculum": True,
            "asks_to_resume": False,
            "fault": ("stop", "sigterm", "stop_in_hang"),
        },
        fails="steps",
        may_fail=_NOT_TRAINED,
        code="autosave_of_other_job",
        status=2,
    ),
    Known(
        "an autosave lacks a change that reaches a stream's collator through an enclosing variable",
        {
            "front_end": "plain",
            "reader": "litdata",
            "curriculum": True,
            "asks_to_resume": False,
            "fault": ("stop", "sigterm", "stop_in_hang", "time_limit"),
        },
        fails="steps",
        may_fail=_NOT_TRAINED,
        code="data_not_repeatable",
        status=2,
    ),
]


def known_for(case):
    return [one for one in KNOWN if case.has(**one.when)]


def surprises(case, failed):
    """Return the entries of ``failed``, a result of ``judge``, that no known defect explains, and the defects that are absent."""
    known = known_for(case)
    excused = {name for one in known for name in (one.fails, *one.may_fail)} - {ORACLE}
    found = {name: text for name, text in failed.items() if name not in excused}
    return found | {
        one.name: "it did not happen: update known.py" for one in known if one.fails not in failed
    }
