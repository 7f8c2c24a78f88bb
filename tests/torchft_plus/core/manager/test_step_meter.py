"""A rank's own time in a step excludes busy blocks and the script's waits for ``allreduce`` results."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch._C._distributed_c10d import HashStore

from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.operation import PostedOperation
from torchft_plus.core.manager.training.step_meter import StepMeter
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.pb import peer_pb2 as pb


class SlowPeer:
    """A clock, and a communicator whose operation ends 50 s after the script has begun to wait for it."""

    shares_queues, error, spec = False, None, CommunicatorSpec(HashStore(), 0, 2, 1, 1000)

    def __init__(self) -> None:
        self.now_s, self.is_awaited = 0.0, False

    def allreduce(self, tensor: torch.Tensor, op: Any = None) -> PostedOperation:
        self.operation = PostedOperation(tensor)
        return self.operation

    def expect_long_wait(self) -> None:
        if self.is_awaited and not self.operation.poll():
            self.now_s += 50
            self.operation.finish(None)


def own_s(meter: StepMeter, script_waited_s: float = 0.0) -> float:
    meter.fill(report := pb.RankPosted(), script_waited_s)
    return report.own_us / 1e6


@pytest.mark.parametrize("way", ["wait", "get_future", "is_done"])
def test_a_wait_for_a_result_is_not_own_time(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, recorded = SlowPeer(), RecordedOperations()
    meter = StepMeter(lambda: peer.now_s)
    recorded.clock = meter.now_s
    monkeypatch.setattr(recorded, "expect_long_wait", peer.expect_long_wait)
    for _ in range(2):
        meter.restart(recorded.waited_s)
        recorded.begin(peer, 1.0)
        peer.now_s, peer.is_awaited = peer.now_s + 3, False
        work = recorded.start(torch.ones(2))
        peer.is_awaited = True
        getattr(work, way)()
        assert work.is_done()
        peer.now_s += 1
        assert own_s(meter, recorded.waited_s) == 4
        recorded.write_back(2.0)


def test_busy_blocks_and_recoveries_are_not_own_time() -> None:
    peer = SlowPeer()
    meter = StepMeter(lambda: peer.now_s)
    assert own_s(meter) == 0, "the first step includes the start"
    meter.restart(0.0)
    for paused, seconds in ((False, 2), (True, 30), (True, 30), (False, 1)):
        meter.pause(paused)
        peer.now_s += seconds
    assert own_s(meter) == 3
    meter.discard()
    assert own_s(meter) == 0
