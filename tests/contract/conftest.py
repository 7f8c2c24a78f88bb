"""Runs each promise for each front end of this environment, with one and with two ranks in a group.

CI runs one of the two layouts, which alternate over the promises and the front ends. The other is marked ``long``,
and so are the runs that take longest.
"""

import zlib

import pytest
from contract_rig import ENVIRONMENT, FRONT_ENDS, Job

TITAN_IN_CI = (
    "test_a_slow_final_save_is_waited_for",
    "test_the_manager_has_the_documented_members",
    "test_a_failed_last_save_gives_status_8",
    "test_another_group_takes_over_if_the_writer_dies_in_the_final_save",
)
"""A TorchTitan run takes several times as long as the others, so its other promises are ``long``."""


def _takes_long(name, front_end):
    return front_end == "titan" and name not in TITAN_IN_CI


def pytest_configure(config):
    config.addinivalue_line("markers", "front_ends(*names, ranks=(1, 2)): the promise applies only to these")


def pytest_generate_tests(metafunc):
    if "layout" not in metafunc.fixturenames:
        return
    name, only = metafunc.function.__name__, metafunc.definition.get_closest_marker("front_ends")
    # Tests that judge the same run choose the same layout.
    run = next((one for one in metafunc.fixturenames if one.endswith("_run")), name)
    layouts, sizes = [], only.kwargs.get("ranks", (1, 2)) if only else (1, 2)
    for index, front_end in enumerate(FRONT_ENDS[ENVIRONMENT]):
        for ranks in sizes if only is None or front_end in only.args else ():
            marks = [
                pytest.mark.e2e,
                pytest.mark.timeout(900),
                pytest.mark.xdist_group(f"contract_{front_end}"),
            ]
            if _takes_long(name, front_end) or (
                len(sizes) > 1 and (zlib.crc32(run.encode()) + index + ranks) % 2
            ):
                marks.append(pytest.mark.long)
            layouts.append(pytest.param((front_end, ranks), id=f"{front_end}-{ranks}", marks=marks))
    metafunc.parametrize("layout", layouts or [pytest.param(None, id="elsewhere")])


def pytest_collection_modifyitems(items):
    """Drop the promises of front ends that the other environment runs."""
    items[:] = [one for one in items if not ("[elsewhere" in one.name and "layout" in one.fixturenames)]


@pytest.fixture
def job(layout, tmp_path):
    return Job(*layout, tmp_path)


@pytest.fixture(scope="session")
def once(tmp_path_factory):
    """``once(play, layout)`` returns a job and ``play(job)``, which runs only for the first test that asks."""
    results = {}

    def shared(play, layout):
        if (play, layout) not in results:
            job = Job(*layout, tmp_path_factory.mktemp(play.__name__))
            results[play, layout] = job, play(job)
        return results[play, layout]

    return shared
