"""Chooses among the cases that seeds draw."""

import itertools

from differential.known import known_for
from differential.traits import DRAWN, SPLITS_MODEL, draw

_BEAR_ON_PAUSES = ("front_end", "ranks", "device", "batch", "condition", "paused")
_PARTNERS = {
    "paused": _BEAR_ON_PAUSES,
    "moment": _BEAR_ON_PAUSES,
    "reader": ("front_end", "ranks", "accumulate", "workers", "data", "batch", "fault", "groups"),
    "spelling": ("sets_epoch", "penalty", "holds_scheduler", "curriculum"),
    "other_files": ("front_end", "ranks", "fault", "asks_to_resume"),
    "clears_output": ("front_end", "ranks"),
    "other_job": ("front_end", "ranks"),
}
"""For traits with many values, the earlier traits with which they are paired."""
_SHORT = {"groups": 2, "device": "cpu", "condition": "none", "other_job": "none", "hidden_state": False}
"""Such a case has at most four ranks, no pause, and the imports of the fixed cases."""


def waits_for_minutes(case):
    return case.has(pause_s=(45, 150)) or case.has(condition="very_late_rank") or case.has(fault="hang")


def short_cases(first, is_titan):
    """Yield cases that have a fault, no known defect, and about the same cost. A split model would double that."""
    fixed = _SHORT | ({"front_end": "titan"} if is_titan else {})
    for seed in itertools.count(first):
        case = draw(seed, **fixed)
        is_wanted = case.has(front_end="titan") == is_titan and not case.has(fault=("none", "hang"))
        if is_wanted and not case.has(parallel=SPLITS_MODEL) and not known_for(case):
            yield case


def _values(case):
    """A spelling counts only if the script has something to spell."""
    return [(name, getattr(case, name)) for name in DRAWN if name != "spelling" or case.spelled_traits()]


def _pairs(case):
    """A case that waits for minutes counts only for the pairs that bear on its wait."""
    if case.has(pause_s=(45, 150)):
        return {(case.pause_s, case.condition), ("long", case.paused), ("long", case.moment)}
    if waits_for_minutes(case):
        return {
            (("ranks", case.ranks), ("condition", case.condition)),
            (("batch", case.batch), ("fault", case.fault)),
        }
    pairs = itertools.combinations(_values(case), 2)
    return {
        (one, other) for one, other in pairs if other[0] not in _PARTNERS or one[0] in _PARTNERS[other[0]]
    }


def all_pairs(seeds):
    """Return few cases that together have every pair of values that ``seeds`` draw without a known defect."""
    from support.covering import cover

    return cover({case: _pairs(case) for case in map(draw, seeds) if not known_for(case)})
