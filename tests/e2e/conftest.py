from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import Cluster, MakeCluster, clusters

# These tests need other versions of torchtitan, in whose environments scripts/test names them.
collect_ignore = ["test_amd_jobs.py"]


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[MakeCluster]:
    yield from clusters(tmp_path, Cluster)
