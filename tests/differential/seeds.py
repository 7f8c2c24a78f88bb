"""Chooses the seeds that the test plays: few, but together they have every combination that a tier asks for."""

import functools
import itertools
from collections import Counter

from covering import cover

from differential.known import KNOWN, known_for
from differential.traits import DRAWN, LIGHTNINGS, PAUSES, RESTARTS_ONE, TRAINERS, draw

_CANDIDATES = 3_000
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


@functools.cache
def _candidates(first):
    """Return the cases of many seeds, by the names of the known defects that they have, and then by seed."""
    found = {}
    for seed in range(first, first + _CANDIDATES):
        case = draw(seed)
        found.setdefault(tuple(one.name for one in known_for(case)), {})[seed] = case
    return found


def waits_for_minutes(case):
    return (
        case.has(pause_s=(45, 150))
        or case.has(condition="very_late_rank")
        or case.has(fault="hang", batch=("wait", "unset"))
    )


def _values(case):
    """A spelling counts only if the script has something to spell."""
    return [(name, getattr(case, name)) for name in DRAWN if name != "spelling" or case.spelled_traits()]


def _situations(case):
    """Return the situations in which a wrong guess about the script or its data would change the model."""
    is_constant = case.batch == "constant" or case.has(batch="unset", front_end=(*TRAINERS, *LIGHTNINGS))
    stands_in = is_constant and case.has(fault=("kill", "kills"), hidden_state=False)
    # Otherwise one survivor computes all micro-batches of an absent rank.
    is_divisible = case.has(buffers=False, parallel="ddp") and (
        case.data == "map" or case.front_end in TRAINERS
    )
    can_share = stands_in and is_divisible and case.has(groups=3, accumulate=2)
    is_indirect = case.spelling != "inline"
    situations = {
        "survivors share a rank": can_share and not case.penalty,
        "survivors must not share a rank": can_share and case.penalty and is_indirect,
        "a hook sets the epoch": case.has(front_end=LIGHTNINGS, sets_epoch=True) and is_indirect,
        "a held scheduler is restored": case.has(front_end="plain", holds_scheduler=True)
        and case.fault != "none",
        "a copy follows the curriculum": stands_in and case.has(front_end=TRAINERS, curriculum=True),
        "a buffer is refilled within a step": case.has(reader="one_buffer", accumulate=2, batch="constant"),
        "Lightning's names are taken": case.has(front_end=LIGHTNINGS, other_files=True, asks_to_resume=False),
        "an autosave's folder is in use": case.other_files and case.names_autosave(),
        f"{case.reader} reads an absent rank": stands_in,
    }
    return {name for name, occurs in situations.items() if occurs}


def _essentials(case):
    """Each value, and in each front end a recovery on each device and with each number of ranks, and a resume.

    Each hook is also followed by a recovery and by a resume.
    """
    found = set(_values(case)) | _situations(case)
    if case.has(condition=(*PAUSES, "slow_close"), ranks=2):
        found.add((case.condition, "several ranks"))
    if case.has(front_end="titan", fault="kill"):
        found.add(("titan", case.batch, case.batch == "constant" and case.accumulate))
    if case.has(fault=("kill", "kills"), hidden_state=False):
        found |= {(case.front_end, case.device), (case.front_end, case.ranks), (case.parallel, "recovers")}
        found.add(("hook", case.hook, "recovers"))
    elif not case.has(fault=("none", *RESTARTS_ONE)):
        found |= {(case.stock_job().front_end, "resumes"), ("hook", case.hook, "resumes")}
    return found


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


def _cost(case):
    """A fixed part, and one for each rank that the two runs start and for a condition's wait."""
    return 8 + 2 * case.world_size + case.ranks * (1 + (case.fault == "kills")) + (case.condition != "none")


def _cheap_cover(cases, features):
    """Like ``cover``, but with fewer processes in all. It begins with the rarest features, whose cases bring common ones along."""
    counts = Counter(itertools.chain.from_iterable(features.values()))
    missing = set(counts)
    chosen = []

    def worth(seed):
        return sum(_CANDIDATES // counts[one] for one in features[seed] & missing) / _cost(cases[seed])

    for feature in sorted(counts, key=lambda one: (counts[one], repr(one))):
        if feature in missing:
            chosen.append(max((seed for seed in features if feature in features[seed]), key=worth))
            missing -= features[chosen[-1]]
    return chosen


def essential(first):
    healthy = _candidates(first)[()]
    cheap = {
        seed: case
        for seed, case in healthy.items()
        if case.world_size <= 4 and case.other_job == "none" and not waits_for_minutes(case)
    }
    return _cheap_cover(cheap, {seed: _essentials(case) for seed, case in cheap.items()})


def other_pairs(first):
    """Return the seeds that add every pair of values to ``essential``."""
    healthy = _candidates(first)[()]
    covered = set().union(*(_pairs(healthy[seed]) for seed in essential(first)))
    return cover({seed: _pairs(case) - covered for seed, case in healthy.items()})


def expected_failures():
    """Return the seed with the simplest case for each known defect, among those that have no other."""

    def effort(cases, seed):
        case = cases[seed]
        return (
            waits_for_minutes(case),
            case.other_job != "none",
            case.fault == "hang",
            case.front_end == "titan",
            case.condition != "none",
            len(case.words()),
        )

    drawn = (_candidates(0)[one.name,] for one in KNOWN)
    return [min(cases, key=functools.partial(effort, cases)) for cases in drawn]
