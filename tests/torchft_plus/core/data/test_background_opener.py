"""Readers of announced micro-batches open in the background, and count as ready only near their committed position."""

from __future__ import annotations

import queue
import threading
import time
from unittest.mock import MagicMock

import pytest
import torch

from lighthouse.common.messages import Head
from torchft_plus.core.data.constant_batch import ConstantBatch
from torchft_plus.core.data.sources.background_opener import BackgroundOpener
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.manager.training.shard_step import StepCalls


def until_ready(opener: BackgroundOpener, coming: list[int], positions: dict[str, int]) -> None:
    deadline_s = time.monotonic() + 60
    while opener.advance(coming, positions) != coming:
        assert time.monotonic() < deadline_s
        time.sleep(0.001)


@pytest.mark.parametrize(("position", "calls"), [(14, [(3, 10)]), (90, [(3, 10), (3, 90)])])
def test_a_reader_that_was_slow_to_open_catches_up_first(position: int, calls: list[tuple[int, int]]) -> None:
    gate, seen = queue.Queue(), []
    opener = BackgroundOpener(lambda *given: seen.append(given) or gate.get(timeout=60), stride=1)
    assert opener.advance([3], {"3": 10}) == opener.advance([3], {"3": 11}) == []
    assert opener.running == {3: 10}
    gate.put(None), gate.put(None)
    until_ready(opener, [3], {"3": position})
    assert seen == calls and not opener.running


def test_a_shard_that_is_announced_again_is_opened_again() -> None:
    seen = []
    opener = BackgroundOpener(lambda *given: seen.append(given), stride=1)
    until_ready(opener, [3], {})
    assert opener.advance([], {}) == []
    until_ready(opener, [3], {"3": 50})
    assert seen == [(3, 0), (3, 50)]


def test_a_failed_opening_is_reported_and_tried_again(caplog) -> None:
    divisors = [1, 0]
    until_ready(BackgroundOpener(lambda microbatch, position: microbatch / divisors.pop(), stride=1), [3], {})
    assert not divisors and "ZeroDivisionError" in caplog.text


def test_a_shard_that_a_top_up_has_read_is_not_opened_again() -> None:
    """The slow group dies while its micro-batch is being opened here. Opening it again would rewind a reader that is in use."""
    manager, died, calls = MagicMock(positions={}), threading.Event(), []
    loop = MagicMock(exact=None)
    loop.core.configure_mock(coming=(1,), audit_is_due=False, proof=None)
    job = MagicMock()
    job.step.calls = StepCalls(loop, MagicMock())
    job.settings.version = 0
    job.parts.get.return_value.due = 0  # No data is skipped.
    manager.__job__ = lambda: job
    outcomes = iter([StepOutcome(Head(0, 0), top_up=(1,)), StepOutcome(Head(1, 1))])
    manager.finish_step = lambda *_: died.set() or next(outcomes)
    batch = ConstantBatch(
        manager,
        torch.nn.Identity(),
        2,
        load=lambda microbatch, _: calls.append(("load", microbatch)),
        count=len,
        backward=lambda *_: torch.zeros(()),
        open_shard=lambda microbatch, _: died.wait(60) and calls.append(("open", microbatch)),
        attach=False,
        per_rank=False,
    )
    batch.run(MagicMock(shards=(0,)))
    batch._runner._feed.opener.wait()
    assert calls == [("load", 0), ("open", 1), ("load", 1)]
