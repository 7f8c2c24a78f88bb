"""The costliest ``long`` tests of the clusters take turns.

Each is marked ``turn(0)``, ``turn(1)`` or ``turn(2)``, and a run plays only the turn that is its seed modulo 3.
Keep the turns about equally long, on SLURM and on Kubernetes. ``--all-variants`` leaves out no test, and neither does naming it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[1] / "e2e"))  # For the network namespace helpers.

from forked_run import ForkedRun
from kube.add_ons import HAS_KUEUE
from kube.cluster import cluster, server  # noqa: F401 - They are fixtures.
from kube.terminal import terminal  # noqa: F401
from support.seeding import FIRST_SEED

# No package registry has Kueue, so its absence is not a failed installation, which is what a skip means in CI.
collect_ignore = [] if HAS_KUEUE else ["test_kubernetes_kueue.py"]
_TURNS = 3


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "turn(number): see tests/clusters/conftest.py")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if config.getoption("all_variants"):
        return
    named = {one.partition("::")[2].partition("[")[0] for one in config.args}

    def waits(item: pytest.Function) -> bool:
        turn = item.get_closest_marker("turn")
        return turn is not None and turn.args != (FIRST_SEED % _TURNS,) and item.originalname not in named

    config.hook.pytest_deselected(items=list(filter(waits, items)))
    items[:] = [one for one in items if not waits(one)]


@pytest.fixture
def make_run(tmp_path: Path) -> Iterator[Callable[..., ForkedRun]]:
    """Create runs. Afterwards, print their output and kill their remaining processes."""
    runs: list[ForkedRun] = []

    def make(*arguments: object, **named: object) -> ForkedRun:
        runs.append(ForkedRun(tmp_path, *arguments, **named))
        return runs[-1]

    yield make
    for run in runs:
        run.close()
