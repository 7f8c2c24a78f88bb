from __future__ import annotations

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "e2e"))  # For the network namespace helpers.

from cluster_run import make_run  # noqa: F401 - It is a fixture.
from kube.cluster import cluster, server  # noqa: F401 - They are fixtures.
