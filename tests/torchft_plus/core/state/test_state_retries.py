"""Which donor failures are retried, and for how long."""

from __future__ import annotations

import errno
import ssl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from torchft_plus.core.state.joiner.donor_connection import DonorRefusal
from torchft_plus.core.state.joiner.retries import MAX_FAILURES, Retries
from torchft_plus.core.state.transport.http import BrokenOff, ProtocolError
from torchft_plus.state import StateError

BROKEN = [
    BrokenOff("x"),
    ConnectionResetError(),
    BrokenPipeError(),
    ConnectionAbortedError(),
    OSError(errno.EHOSTUNREACH, "x"),
    OSError(errno.ENETUNREACH, "x"),
]
ITS_OWN = [
    TimeoutError(),
    ConnectionRefusedError(),
    ProtocolError("x"),
    ssl.SSLError("x"),
    DonorRefusal(503, "x"),
]


@pytest.mark.parametrize("error", [StateError("x"), DonorRefusal(404, "x"), DonorRefusal(410, "x")])
def test_a_refusal_is_final(error: Exception) -> None:
    assert Retries(10.0).failed(error, 0.0) is None


@pytest.mark.parametrize("error", ITS_OWN, ids=repr)
def test_a_donors_own_error_is_retried_a_limited_number_of_times(error: Exception) -> None:
    retries = Retries(10.0)
    for _ in range(3):
        for _ in range(MAX_FAILURES - 1):
            assert retries.failed(error, 0.0) == 0.0
        retries.succeeded()
    assert retries.failed(error, 0.0) == 0.0
    assert retries.failed(error, 0.0) is None


@given(st.lists(st.tuples(st.sampled_from(BROKEN), st.floats(0, 1)), min_size=1), st.floats(0.1, 20))
def test_broken_connections_are_retried_with_backoff_until_the_deadline(
    failures: list[tuple[Exception, float]], patience_s: float
) -> None:
    """The first retry is immediate, later pauses grow up to a second, and retries stop after ``patience_s``."""
    retries, now, first, pauses = Retries(patience_s), 100.0, 100.0, []
    for error, took_s in failures:
        pause_s = retries.failed(error, now)
        if now >= first + patience_s:
            assert pause_s is None
            return
        assert pause_s is not None
        pauses.append(pause_s)
        now += pause_s + took_s
    assert pauses[0] == 0.0
    assert pauses == sorted(pauses)
    assert pauses[-1] <= 1.0
    retries.succeeded()
    assert retries.failed(BROKEN[0], now + 1000) == 0.0


def test_a_long_patience_does_not_overflow_the_pause() -> None:
    retries = Retries(3_600.0)
    assert [retries.failed(ConnectionResetError(), now) for now in range(2_000)][-1] == 1.0
