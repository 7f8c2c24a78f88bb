from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, clusters
from forked_cluster import ForkedCluster


@pytest.fixture
def make_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[MakeCluster]:
    """Ranks are forked, unless the test's module says FRESH_PROCESSES: they have children, or their very end matters."""
    yield from clusters(
        tmp_path, Cluster if getattr(request.module, "FRESH_PROCESSES", False) else ForkedCluster
    )
