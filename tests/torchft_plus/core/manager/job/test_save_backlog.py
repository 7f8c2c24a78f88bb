"""How long a periodic save waits for the write before it, in virtual time."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from lighthouse.common import background_calls
from torchft_plus.core.manager.job.saves import backlog


@pytest.mark.parametrize(
    ("earlier_s", "wait_s"), [([], 15), ([1], 15), ([100], 140), ([1, 1200], 15), ([1200], 450)]
)
def test_a_write_is_awaited_once_and_longer_on_slow_storage(monkeypatch, earlier_s, wait_s):
    passed_s = []
    monkeypatch.setattr(backlog, "time", SimpleNamespace(monotonic=lambda: sum(passed_s)))
    monkeypatch.setattr(
        background_calls, "futures", SimpleNamespace(wait=lambda _, seconds: passed_s.append(seconds))
    )
    writes = backlog.Backlog(longest_wait_s=450)
    for seconds in earlier_s:
        writes.add(write := Future())
        passed_s.append(seconds)
        write.set_result(None)
    writes.add(write := Future())
    passed_s.append(60)
    assert [writes.wait() for _ in range(3)] == [False] * 3
    assert sum(passed_s) - sum(earlier_s) - 60 == pytest.approx(wait_s, abs=0.2)
    write.set_result(None)
    assert writes.wait()
