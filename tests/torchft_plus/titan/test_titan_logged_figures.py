"""The figures that torchtitan logs, in each step mode, and the reservations for lost points. The oracle is the stock trainer."""

import math
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from in_process import CONSTANT, DILOCO, ELASTIC, STOCK, TOKENS, micro_batches, not_finite, saving, with_peer

from torchft_plus.titan.metrics import shared_logger
from torchft_plus.titan.metrics.combining import MEAN_LOSS
from torchft_plus.titan.metrics.handover import Handover, Row, Term
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.stock.port import committed_log
from torchft_plus.titan.training.checkpoint_origin import entry_in

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
    pytest.mark.filterwarnings("ignore:Detected an existing checkpoint"),
]
LOCAL_SGD = DILOCO.replace("diloco", "local_sgd")
STREAMING = (
    "--fault_tolerance.semi_sync_method=diloco --fault_tolerance.sync_steps=8"
    " --fault_tolerance.num_fragments=2 --fault_tolerance.fragment_sync_delay=1"
)


def with_tensorboard(made):
    from torchtitan.observability.metrics import TensorBoardLogger

    if hasattr(made.metrics, "loggers"):
        made.metrics.loggers = [TensorBoardLogger.Config()]
    else:
        made.metrics.enable_tensorboard = True


def syncing_with_peer(group, is_present=lambda sync: True):
    """Make the syncs of a lone group look as if a second one had contributed as many tokens."""
    group.engine.load_checkpoint()
    finish = group.manager.finish_step

    def finish_with_peer(*given, **named):
        outcome = finish(*given, **named)
        if not is_present(outcome.head.step):
            return outcome
        return replace(
            outcome, contributors=2, scalars={name: 2 * one for name, one in outcome.scalars.items()}
        )

    group.manager.finish_step = finish_with_peer
    return group


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("mode", [CONSTANT, ELASTIC, LOCAL_SGD], ids=["constant", "elastic", "local_sgd"])
def test_a_lone_group_logs_every_figure_of_the_stock_trainer(job, mode):
    stock = job.train(4, STOCK, micro_batches(2))
    group = job.train(4, mode, micro_batches(2))
    for name in stock.logged[0]:
        assert group.curve(name) == pytest.approx(stock.curve(name), rel=1e-4), name


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", [DILOCO, LOCAL_SGD, STREAMING], ids=["diloco", "local_sgd", "streaming"])
def test_two_groups_log_the_stock_jobs_tokens_at_and_between_syncs(job, mode):
    stock = job.train(8, STOCK, micro_batches(2))
    group = with_peer(job.build(8, mode, groups=2)).train()
    assert group.curve("n_tokens_seen") == stock.curve("n_tokens_seen")


def test_the_logged_tokens_follow_a_group_that_leaves_and_returns(job):
    group = syncing_with_peer(job.build(8, DILOCO, groups=2), lambda sync: sync != 2).train()
    assert [tokens / TOKENS for tokens in group.curve("n_tokens_seen")] == [2, 4, 6, 6, 7, 10, 12, 14]


@pytest.mark.slow
def test_a_checkpoint_within_a_window_has_the_tokens_of_the_last_sync(job):
    straight = with_peer(job.build(6, DILOCO, saving(3), groups=2)).train()
    assert entry_in("dump/checkpoint/step-3", "train_state.ntokens_seen", 0) == 2 * 2 * TOKENS
    shutil.rmtree("dump/checkpoint/step-6")
    resumed = with_peer(job.build(6, DILOCO, saving(100), groups=2)).train()
    assert resumed.curve("n_tokens_seen") == straight.curve("n_tokens_seen")[2:]


def test_an_inner_step_that_is_not_finite_is_not_logged_as_a_loss_of_zero(job):
    group = job.train(6, DILOCO, faults={3: not_finite})
    for name in ("loss", "largest"):
        assert [math.isnan(value) for value in group.curve(name)] == [False, False, True, True, False, False]


@pytest.mark.parametrize(("jobs_loss", "largest"), [(8.0, 4.0), (9.0, 9.0)])
def test_a_groups_own_loss_is_logged_with_torchtitans_own_maximum(jobs_loss, largest):
    log = Mock()
    committed_log(log, Mock(), Mock(values_to_log=lambda own: {MEAN_LOSS: jobs_loss}))(1, 8.0, 4.0)
    assert log.call_args.args == (1, jobs_loss, largest)


def resumed_after_total_loss(job, monkeypatch, written, change=with_tensorboard):
    """Resume from step 4 a run whose sink has taken only that many steps."""
    write = TensorBoardSink.write

    def write_until_killed(sink, rows):
        if early := [row for row in rows if row.step <= written]:
            write(sink, early)

    with monkeypatch.context() as patch:
        patch.setattr(TensorBoardSink, "write", write_until_killed)
        job.train(5, saving(4), change=change)
    shutil.rmtree("dump/checkpoint/step-5")
    return job.train(6, saving(100), change=change)


@pytest.mark.long
@pytest.mark.variants(long=2)
@pytest.mark.parametrize(
    ("written", "lost"), [(0, "after step 0 up to step 2"), (1, "after step 1 up"), (2, "")]
)
def test_points_that_are_older_than_a_checkpoints_rows_get_a_reservation(job, monkeypatch, written, lost):
    monkeypatch.setattr(shared_logger, "_SAVED_ROWS", 2)
    group = resumed_after_total_loss(job, monkeypatch, written)
    assert group.reservations() == ["metrics_lost"] * bool(lost)
    assert all(lost in one["text"] for one in group.events("warning") if one.get("reservation"))


@pytest.mark.long
@pytest.mark.variants(long=2)
@pytest.mark.parametrize(("written", "every", "is_lost"), [(3, 2, True), (4, 2, False), (1, 3, False)])
def test_a_lost_validation_of_the_resumed_step_gets_a_reservation(job, monkeypatch, written, every, is_lost):
    from torchtitan.components.validator import Validator

    def change(made):
        with_tensorboard(made)
        made.validator = Validator.Config(freq=every, steps=1, dataloader=made.dataloader)

    group = resumed_after_total_loss(job, monkeypatch, written, change)
    assert group.reservations() == ["metrics_lost"] * is_lost


@pytest.mark.parametrize("failures", [1, 100])
def test_a_sink_that_still_fails_when_training_ends_gets_a_reservation(job, monkeypatch, failures):
    write, tries = TensorBoardSink.write, []

    def write_to_full_disk(sink, rows):
        tries.append(rows)
        if len(tries) <= failures:
            raise OSError("disk full")
        write(sink, rows)

    monkeypatch.setattr(TensorBoardSink, "write", write_to_full_disk)
    group = job.build(4, change=with_tensorboard)
    # The first try must not be that of the end.
    group.after_attempt = lambda: (
        len(group.attempts) == 2 and group.trainer.ft_session.shared_loggers[0].settle()
    )
    group.train()
    is_written = any(Path("dump").rglob("events.out.tfevents.*"))
    assert (group.reservations(), is_written) == ((["metrics_lost"], False) if failures > 1 else ([], True))


@pytest.mark.parametrize(
    ("term", "first_missing", "held", "text"),
    [
        (Term("1", "1", 0, 35), 21, (10, 20, 30), ""),
        (Term("1", "1", 0, 35), 21, (30,), ""),
        (Term("1", "1", 0, 45), 21, (40,), "lacks points after step 20 up to step 30"),
        (Term("1", "1", 0, 45), 11, (10, 20, 40), "lacks points after step 10 up to step 30"),
        (Term("1", "1", 0, 45), 11, (10, 20), "lacks points after step 10 up to step 40"),
        (Term("1", "1", 100, 100), 0, (110,), ""),
        (Term("1", "2", 24, 24), 8, (7, 14, 21, 30), ""),
        (Term("1", "1", 0, 25), None, (10, 20), ""),
        (Term("1", "1", 0, 25), None, (20,), "may lack points up to step 10"),
    ],
    ids=[
        "whole",
        "adjoining",
        "late",
        "hole",
        "absent",
        "other_run",
        "other_frequency",
        "unknown_whole",
        "unknown_late",
    ],
)
def test_only_a_logged_step_that_nobody_has_written_is_lost(term, first_missing, held, text):
    written = next(step for step in held if step >= (first_missing or 0))
    handover = Handover("W&B", term, first_missing, [Row(step, 0, {}) for step in held], written)
    loss = handover.loss(lambda step: step % 10 == 0, skips_steps=False)
    assert (text in loss.text and text) if loss else not text
