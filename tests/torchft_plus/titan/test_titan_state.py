"""What is saved on disk, and what is counted."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from torch.distributed.checkpoint.api import CheckpointException

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.stock.checkpoints import StockCheckpoints
from torchft_plus.titan.training.checkpoint import KEY, OUTER, CommittedCheckpoints, SavedHead
from torchft_plus.titan.training.outer_state import OuterState


def test_a_saved_head_round_trips_through_text() -> None:
    saved = SavedHead(7, (3 << 32) | 5, 4, {"0": 7, "1": 6}, 20)
    assert SavedHead.from_text(saved.to_text()) == saved


def test_another_number_of_shares_is_refused_unless_the_data_may_restart() -> None:
    saved = SavedHead(7, 5, 4, {"0": 7})
    assert saved.for_virtual_ranks(4) == saved
    with pytest.raises(ConfigError, match=r"4 virtual ranks .* this run has 8"):
        saved.for_virtual_ranks(8)
    assert saved.without_data(8).for_virtual_ranks(8) == SavedHead(7, 5, 8, {})


def test_a_head_converted_to_other_units_is_rounded_down() -> None:
    saved = SavedHead(7, 5, 4, {"0": 7}, 20)
    assert saved.for_steps_per_commit(20) == saved
    assert saved.for_steps_per_commit(1) == SavedHead(140, 5, 4, {"0": 7}, 1)
    assert saved.for_steps_per_commit(50) == SavedHead(2, 5, 4, {"0": 7}, 50)


def missing(key: str) -> CheckpointException:
    return CheckpointException(
        "plan", {0: (RuntimeError(f"Missing key in checkpoint state_dict: {key}."), None)}
    )  # type: ignore[dict-item]


def stock(**members: Any) -> SimpleNamespace:
    """Return the members of torchtitan's checkpoint manager that the port uses."""
    return SimpleNamespace(**{"folder": "", "states": {}, "load": None, "save": None} | members)


def committed(checkpointer: SimpleNamespace) -> CommittedCheckpoints:
    return CommittedCheckpoints(StockCheckpoints(checkpointer, 60))


def test_a_checkpoint_of_the_stock_trainer_is_loaded_without_our_entry() -> None:
    asked: list[bool] = []

    def stock_load(step: int) -> bool:
        asked.append(checkpoints.expects_head)
        if checkpoints.expects_head:
            raise missing(f"train_state.{KEY}")
        return True

    checkpoints = committed(stock(load=stock_load))
    assert checkpoints.load(4)
    assert asked == [True, False]
    assert checkpoints.expects_head


def test_a_checkpoint_without_outer_state_is_loaded_without_it() -> None:
    states: dict[str, Any] = {}
    asked: list[tuple[bool, bool]] = []

    def stock_load(step: int) -> bool:
        asked.append((checkpoints.expects_head, OUTER in states))
        if OUTER in states:
            raise missing(f"{OUTER}.global.norm.weight")
        if checkpoints.expects_head:
            raise missing(f"train_state.{KEY}")
        return True

    checkpoints = committed(stock(load=stock_load, states=states))
    checkpoints.add_outer(OuterState([]))
    assert checkpoints.load(4)
    assert asked == [(True, True), (True, False), (False, False)]
    assert checkpoints.expects_head and states == {OUTER: checkpoints.outer}, "it is saved again"


def test_any_other_failure_to_load_is_raised() -> None:
    def stock_load(step: int) -> bool:
        raise missing("model.weight")

    with pytest.raises(CheckpointException):
        committed(stock(load=stock_load)).load(4)


def test_the_readers_state_of_one_group_is_not_saved_for_all() -> None:
    states: dict[str, Any] = {"dataloader": 1, "model": 2}
    excluded = ["dataloader", "lr_scheduler"]
    checkpointer = stock(states=states, exclude_from_loading=excluded)
    checkpointer.load = lambda step: checkpointer.exclude_from_loading
    assert committed(checkpointer).load(4, excluded) == ["lr_scheduler"]
    assert states == {"model": 2}


def test_a_checkpoint_is_resumable_if_it_read_the_train_state() -> None:
    checkpoints = committed(stock(save=lambda step, last_step: checkpoints.note_saved()))
    assert checkpoints.save(2, False)


def test_no_head_is_saved_when_no_checkpoint_was_due() -> None:
    assert not committed(stock(save=lambda step, last_step: None)).save(3, False)


def test_an_unfinished_checkpoint_is_deleted_only_when_no_group_can_be_writing_it(
    tmp_path, monkeypatch
) -> None:
    complete, unfinished, later = paths = [str(tmp_path / f"step-{step}") for step in (1, 2, 9)]
    (tmp_path / "step-1").mkdir()
    (tmp_path / "step-1" / ".metadata").touch()
    purged: list[str | None] = []
    queue = SimpleNamespace(put=purged.append)
    checkpointer = stock(
        purge_queue=queue,
        keep_latest_k=2,
        _purge_stale_checkpoints=lambda: [*map(queue.put, paths)],
        save=lambda *_, **__: checkpointer._purge_stale_checkpoints(),
    )
    port = StockCheckpoints(checkpointer, 60)
    for now, expected in ((1000, [complete]), (1060, [complete]), (1061, [complete, unfinished])):
        monkeypatch.setattr(
            "torchft_plus.titan.stock.checkpoints.time", SimpleNamespace(monotonic=lambda now=now: now)
        )
        purged.clear()
        port.save(4, False)
        assert purged == expected and later not in purged
    queue.put(None)
    assert purged[-1] is None, "the purge thread must get its signal to end"
