"""Shared fixtures. Also puts this folder on ``sys.path``, so that all test packages can import ``rank_processes``."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Manager]:
    """A lone Manager with a real Lighthouse; its events are in ``tmp_path``."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        alone = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=lighthouse.address(),
            replica_id="replica_0",
            rank=0,
            world_size=1,
            timeout=timedelta(seconds=20),
        )
        yield alone
        alone.shutdown()
