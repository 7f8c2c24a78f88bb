"""A phase keeps the other groups waiting, up to the busy timeout (rule M18)."""

from __future__ import annotations

from step_driver import TIMEOUTS, Driver

from lighthouse.common.messages import BUSY, Progress
from torchft_plus.core.manager.protocol.attempt import sample_interval_ms
from torchft_plus.pb import peer_pb2 as pb

COMPUTING = Progress(3, "compute", 1)


def test_deadlines_are_extended_until_the_last_rank_has_left_its_phase() -> None:
    a = Driver(ranks=2)
    assert a.rank_busy(1, pb.RankBusy(phase="collecting"), 0) == ["log phase", "renew", "moving"]
    assert (
        a.rank_busy(0, pb.RankBusy(phase="collecting"), 0) == a.rank_busy(1, pb.RankBusy(phase=""), 0) == []
    )
    a.block(1)
    for now_ms in range(0, 3 * TIMEOUTS.timeout_ms, sample_interval_ms(TIMEOUTS))[1:]:
        assert a.core.deadline_ms() == now_ms and a.tick(now_ms) == ["renew", "moving"]
    assert a.core.progress_from(COMPUTING).phase == BUSY
    assert a.rank_busy(0, pb.RankBusy(phase=""), now_ms).of == {"log phase": {"step": 3, "name": ""}}
    assert a.core.deadline_ms() is None and a.core.progress_from(COMPUTING).phase == "compute"


def test_a_group_that_hangs_in_a_phase_exits_once_another_waits() -> None:
    a = Driver(busy_timeout_ms=20_000)
    a.rank_busy(0, pb.RankBusy(phase="collecting"), 0)
    assert not any(a.heartbeat(COMPUTING, now_ms) for now_ms in range(0, 30_000, 500))
    a.block(1)
    assert "has been collecting for 20000 ms" in a.heartbeat(COMPUTING, 30_000).of["Exit"].reason
