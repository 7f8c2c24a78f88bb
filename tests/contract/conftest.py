"""Chooses the front ends of this environment, and the ranks in a group, with which a promise is tested.

A promise runs once in each front end, with one or two ranks in turn. If it is marked ``policy``, it rests on code that all
front ends share, so CI runs it in only one of them. The run's seed rotates both choices, and ``--all-variants`` adds the rest.
"""

import zlib

import pytest
from contract_rig import ENVIRONMENT, FRONT_ENDS, Job
from seeding import FIRST_SEED

_MARKS = (pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.covering(1))


def pytest_configure(config):
    config.addinivalue_line("markers", "front_ends(*names, ranks=(1, 2)): the promise applies only to these")
    config.addinivalue_line("markers", "policy: CI tests the promise in one front end of each environment")


def pytest_generate_tests(metafunc):
    if "layout" not in metafunc.fixturenames:
        return
    only = metafunc.definition.get_closest_marker("front_ends")
    front_ends = [one for one in FRONT_ENDS[ENVIRONMENT] if only is None or one in only.args]
    if not front_ends:
        metafunc.parametrize("layout", [pytest.param(None, id="elsewhere")])
        return
    sizes = only.kwargs.get("ranks", (1, 2)) if only else (1, 2)
    name = metafunc.function.__name__
    # Tests that judge the same run choose the same ranks.
    run = next((one for one in metafunc.fixturenames if one.endswith("_run")), name)
    in_ci = [(one, _rotated(sizes, run, index)) for index, one in enumerate(front_ends)]
    if metafunc.definition.get_closest_marker("policy"):
        in_ci = [_rotated(in_ci, name)]
    layouts = []
    for front_end in front_ends:
        for ranks in sizes:
            marks = _MARKS if (front_end, ranks) in in_ci else (*_MARKS, pytest.mark.long)
            layouts.append(pytest.param((front_end, ranks), id=f"{front_end}-{ranks}", marks=marks))
    metafunc.parametrize("layout", layouts)


def _rotated(choices, name, offset=0):
    return choices[(zlib.crc32(name.encode(), FIRST_SEED) + offset) % len(choices)]


def pytest_collection_modifyitems(items):
    """Drop the promises of front ends that the other environment runs."""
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
