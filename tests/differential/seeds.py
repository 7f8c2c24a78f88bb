"""Chooses the seeds that the test plays: few, but together they have every combination that a tier asks for."""

import functools
import itertools

from covering import cover

from differential.known import KNOWN, known_for
from differential.traits import PAUSES, RESTARTS_ONE, draw

_CANDIDATES = 3_000
_BEAR_ON_PAUSES = ("front_end", "ranks", "device", "batch", "condition", "paused")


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


def _essentials(case):
    """Each value, and in each front end a recovery on each device and with each number of ranks, and a resume.

    Each hook is also followed by a recovery and by a resume.
    """
    found = set(vars(case).items())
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
    pairs = itertools.combinations(vars(case).items(), 2)
    return {
        (one, other)
        for one, other in pairs
        if other[0] not in ("paused", "moment") or one[0] in _BEAR_ON_PAUSES
    }


def essential(first):
    healthy = _candidates(first)[()]
    return cover({seed: _essentials(case) for seed, case in healthy.items() if not waits_for_minutes(case)})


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
            case.fault == "hang",
            case.front_end == "titan",
            case.condition != "none",
            len(case.words()),
        )

    drawn = (_candidates(0)[one.name,] for one in KNOWN)
    return [min(cases, key=functools.partial(effort, cases)) for cases in drawn]
