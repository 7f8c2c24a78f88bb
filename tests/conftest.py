from __future__ import annotations

import atexit
import gc
import multiprocessing
import os
import shutil
import sys
import tempfile

import pytest
from hypothesis import HealthCheck, settings
from support.fork_server import FINALIZE, hide_heap, quick_exit
from support.seeding import RANDOM_SEED

import torchft_plus.core.process.heap  # noqa: F401 - For hide_heap().
from lighthouse.common import io_queue, user_state

pytest_plugins = [
    "support.costs",
    "support.covering",
    "support.forbid_network",
    "support.forbid_skips",
    "support.object_store",
    "pytester",
    "support.shared_runs",
]

# No deadline: on a busy machine an example of a millisecond sometimes takes a second.
# No database: a run must not depend on the runs before it.
settings.register_profile(
    "ours",
    derandomize=RANDOM_SEED is None,
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("ours")

# With more, the threads of small operations spin while the other workers need the cores.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# A fork server imports a script's modules once, as its __main__. Here each loader worker would import them by itself.
multiprocessing.set_forkserver_preload(
    [
        "torch",
        "torch._dynamo",
        "torchdata.stateful_dataloader",
        "datasets",
        "pytest",
        "torchft_plus.scripting.preload",
    ]
)

# Tests read logs right after the fact, and log far more in a second than a run does.
io_queue.WAIT_SHARE = 100.0


@pytest.fixture(autouse=True)
def close_barrier_clients():
    """A framework's finished job reports to the barrier service until its process exits, and would keep dialling a closed port."""
    yield
    if barrier_service := sys.modules.get("torchft_plus.core.manager.job.peers.barrier_client"):
        for ending in list(barrier_service.process_end._living):
            if isinstance(ending, barrier_service.BarrierClient):
                ending.close()


@pytest.fixture(autouse=True)
def keep_exit_status():
    """A Manager whose run was given up would make pytest's own process fail, and a writer would print a verdict there."""
    yield
    if process_end := sys.modules.get("torchft_plus.core.manager.end.process_end"):
        process_end.fail_at_exit(None)
        process_end.say_last(lambda: None)


@pytest.fixture
def own_state_folder(tmp_path_factory, monkeypatch):
    """Start without the token, and without the results of ``verify`` and of rehearsals, that other tests share."""
    folder = tmp_path_factory.mktemp("state")
    monkeypatch.setenv("XDG_STATE_HOME", str(folder))
    return folder


@pytest.fixture
def full_shutdown(monkeypatch):
    """Forked processes go through the interpreter's teardown when they exit."""
    monkeypatch.setenv(FINALIZE, "1")


def _leave_users_state(config):
    """Give the test run a state folder, and so a token, of its own. Workers and children inherit it."""
    folder = os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(prefix="test-state-")
    config.add_cleanup(lambda: shutil.rmtree(folder, ignore_errors=True))
    user_state.user_token()  # Otherwise a test that injects faults into file calls might be the first to ask.


def pytest_configure(config):
    if not hasattr(config, "workerinput"):
        _leave_users_state(config)
    # Hide the warnings that torch and torchdata give about their own code.
    for start in (
        "'set_vital' is",
        "Sparse CSR tensor support",
        "Optimizer.load_state_dict currently casts",
        "torch.distributed is disabled",  # Given even if dcp.load() is called with no_dist=True.
    ):
        config.addinivalue_line("filterwarnings", f"ignore:{start}")


@pytest.hookimpl(tryfirst=True)  # Before xdist reads the groups.
def pytest_collection_modifyitems(items):
    """Keep the tests that share a module's fixture on one worker, so that the fixture runs once."""
    for item in items:
        fixtures = (one for all_of_name in item._fixtureinfo.name2fixturedefs.values() for one in all_of_name)
        if any(one.scope == "module" for one in fixtures) and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    gc.disable()  # Imports leave little garbage, and the search for it is a quarter of their time.
    try:
        return (yield)
    finally:
        hide_heap()
        gc.enable()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item, nextitem):
    """Hide what a file's tests have imported or left behind, which would add a second to each later Manager's search."""
    if nextitem and nextitem.path != item.path:
        gc.collect()
        hide_heap()


def _exit_without_teardown():
    atexit.unregister(_exit_without_teardown)
    with quick_exit():
        pass


def pytest_unconfigure(config):
    if hasattr(config, "workerinput"):
        # A worker has sent its results, and would take seconds to free torch's objects.
        atexit.register(_exit_without_teardown)
    else:
        gc.unfreeze()  # Otherwise triton's bindings report their frozen objects as leaks.


@pytest.fixture(autouse=True)
def no_earlier_outputs():
    """A rank remembers for life which files of its program are outputs, and a worker plays many ranks."""
    if same_program := sys.modules.get("torchft_plus.core.manager.start.same_program"):
        same_program._outputs.clear()
    if loaded_program := sys.modules.get("torchft_plus.core.process.loaded_program"):
        loaded_program._written.clear()
        loaded_program._rewrites.clear()
