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

# No package registry has Kueue, so its absence is not a failed installation, which is what a skip means in CI.
collect_ignore = [] if HAS_KUEUE else ["test_kubernetes_kueue.py"]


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
