"""A donor that is not scheduled for half a second looks slow, so only tests that ask for it replace slow donors."""

from __future__ import annotations

import math

import pytest

from torchft_plus.core.state.joiner import fetch_worker


@pytest.fixture
def slow_donors_are_replaced() -> None:
    """A test with this fixture keeps the real grace period."""


@pytest.fixture(autouse=True)
def _patience(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if "slow_donors_are_replaced" not in request.fixturenames:
        monkeypatch.setattr(fetch_worker, "_GRACE_SECONDS", math.inf)
