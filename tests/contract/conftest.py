"""Chooses the front ends, and the ranks in a group, with which a promise is tested.

CI plays only the promises with the marker ``in_ci``, each in one front end. The long tier plays every promise: in TorchTitan,
or where it does not apply there in the plain loop, or else in a framework. On every fourth turn it adds one of the frameworks.
For a row of the manual's table of features, it adds the plain loop or DiLoCo on every third turn.
The run's seed rotates the turns. Naming the test runs all its front ends and ranks, and so does ``--all-variants``.
"""

import inspect
import zlib
from collections import Counter

import pytest
from contract_rig import ENVIRONMENT, FRONT_ENDS, Job
from support.seeding import FIRST_SEED

_MARKS = (pytest.mark.e2e, pytest.mark.timeout(900))
_RANKS = (2, 1, 1, 1, 1)
"""By turn. A second rank doubles the cost of a job."""

collect_ignore = ["test_update_front_ends.py"] if ENVIRONMENT == "frameworks" else []


def pytest_configure(config):
    for mark in (
        "front_ends(*names, ranks=(1, 2)): the promise applies only to these",
        "in_ci(environment): CI plays the promise in this key of contract_rig.FRONT_ENDS",
    ):
        config.addinivalue_line("markers", mark)


def pytest_generate_tests(metafunc):
    if "layout" not in metafunc.fixturenames:
        return
    only = metafunc.definition.get_closest_marker("front_ends")
    front_ends = [one for one in FRONT_ENDS[ENVIRONMENT] if only is None or one in only.args]
    sizes = only.kwargs.get("ranks", (1, 2)) if only else (1, 2)
    if not front_ends:
        layouts = []
    elif _wants_all(metafunc):
        layouts = [_layout(front_end, ranks) for front_end in front_ends for ranks in sizes]
    else:
        needs_framework = only is not None and set(only.args).isdisjoint(FRONT_ENDS["own"])
        layouts = list(_chosen_layouts(metafunc, front_ends, sizes, needs_framework))
    metafunc.parametrize("layout", layouts or [pytest.param(None, id="elsewhere")])


def _wants_all(metafunc):
    named = {one.partition("::")[2].partition("[")[0] for one in metafunc.config.args}
    return metafunc.config.getoption("all_variants") or metafunc.function.__name__ in named


def _chosen_layouts(metafunc, front_ends, sizes, needs_framework):
    turn = _turn(metafunc)
    ranks = _first_allowed(_RANKS, turn, sizes)
    in_ci = metafunc.definition.get_closest_marker("in_ci")
    is_in_ci = in_ci is not None and in_ci.args == (ENVIRONMENT,)
    marks = () if is_in_ci else (pytest.mark.long,)
    if ENVIRONMENT == "frameworks":
        if is_in_ci or needs_framework or turn % 4 == 0:
            yield _layout(_first_allowed(FRONT_ENDS[ENVIRONMENT], turn, front_ends), ranks, *marks)
    elif "titan" in front_ends:
        yield _layout("titan", ranks, *marks)
        loop = _first_allowed(("plain", "diloco"), turn, front_ends)
        if loop and turn % 3 == 0 and metafunc.definition.get_closest_marker("feature"):
            yield _layout(loop, ranks, pytest.mark.long)
    else:
        yield _layout(front_ends[0], ranks, *marks)


def _turn(metafunc):
    """Tests that use the same ``*_run`` fixture have the same turn. The most used runs come first, to spread them evenly."""
    tests = [one for name, one in vars(metafunc.module).items() if name.startswith("test_")]
    runs = [run for run, _ in Counter(map(_run_of, tests)).most_common()]
    first_turn = zlib.crc32(metafunc.module.__name__.encode()) + FIRST_SEED
    return first_turn + runs.index(_run_of(metafunc.function))


def _run_of(test):
    return next((one for one in inspect.signature(test).parameters if one.endswith("_run")), test.__name__)


def _first_allowed(choices, turn, allowed):
    start = turn % len(choices)
    return next((one for one in choices[start:] + choices[:start] if one in allowed), None)


def _layout(front_end, ranks, *marks):
    return pytest.param((front_end, ranks), id=f"{front_end}-{ranks}", marks=(*_MARKS, *marks))


def pytest_collection_modifyitems(items):
    """Drop the promises that only the other environment plays in this run."""
    items[:] = [one for one in items if not ("[elsewhere" in one.name and "layout" in one.fixturenames)]


@pytest.fixture
def job(layout, tmp_path, shared):
    return Job(*layout, tmp_path, shared)


@pytest.fixture
def once(layout, shared):
    """``once(play)`` returns a job and ``play(job)``, which runs only for the first test that asks."""

    def played(play, folder):
        job = Job(*layout, folder, shared)
        return job, play(job)

    return lambda play: shared((play.__name__, layout), lambda folder: played(play, folder))
