"""An operator's save changes neither the model nor the regular checkpoints, and training can resume from it."""

import time
from pathlib import Path

import pytest
from in_process import CONSTANT, DILOCO, ELASTIC, EMA, STOCK, micro_batches, saved_steps, saving

from lighthouse.calls import ask_for_save

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]


def order(group):
    group.manager._runtime.control_thread.save_orders.append(f"order-{len(group.attempts)}")


def steps_of(group, kind):
    return [event["step"] for event in group.events(kind)]


@pytest.mark.parametrize("batch", [ELASTIC, CONSTANT], ids=["elastic", "constant"])
def test_the_lighthouse_names_the_step_and_the_place_and_the_model_is_the_stock_jobs(job, batch):
    flags = (EMA, micro_batches(2))
    replies = []

    def ask_until(condition):
        deadline = time.monotonic() + 60
        while not (replies.append(ask_for_save(job.address, "job2", "mine")) or condition()):
            assert time.monotonic() < deadline, replies[-1]
            time.sleep(0.05)

    faults = {
        2: lambda group: ask_until(lambda: group.manager._runtime.control_thread.save_orders),
        3: lambda group: ask_until(lambda: not replies[-1].is_open),
    }
    stock = job.train(4, STOCK, *flags)
    assert job.train(4, batch, *flags, saving(9), faults=faults).state == stock.state
    assert replies[-1].sentence == f"step 2 is saved in {Path('dump/checkpoint/step-2').absolute()}"
    resumed = job.train(4, batch, *flags, saving(9), "--checkpointer.load_step=2")
    assert (resumed.attempts[0].before.step, resumed.state) == (2, stock.state)


@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_it_takes_the_place_of_no_regular_checkpoint_also_after_a_restart(job, mode):
    flags = (saving(3), "--checkpointer.keep_latest_k=3", f"--checkpointer.async_mode={mode}")
    group = job.train(9, *flags, faults=dict.fromkeys((1, 6, 7, 8), order))
    assert sorted(steps_of(group, "saved")) == [1, 3, 6, 7, 8, 9]  # That of step 6 was due anyway.
    job.train(12, *flags)
    assert saved_steps() == [6, 7, 8, 9, 12]
    job.train(15, *flags)
    assert saved_steps() == [9, 12, 15]


def test_diloco_saves_at_its_next_sync(job):
    undisturbed = job.train(6, DILOCO)
    group = job.train(6, DILOCO, saving(100), faults={3: order})
    assert (saved_steps(), group.state) == ([4, 6], undisturbed.state)
    assert job.train(6, DILOCO, saving(100), "--checkpointer.load_step=4").attempts[0].before.step == 4


def test_a_job_without_a_checkpointer_saves_where_a_stop_does_unless_it_has_opted_out(job):
    group = job.train(3, faults={1: order})
    (saved,) = group.events("saved")
    assert saved["step"] == 1 and "/unfinished-" in saved["path"]
    assert group.state == job.train(3, STOCK).state
    group = job.train(3, "--checkpointer=false", faults={1: order})
    assert [event["refused"] for event in group.events("save_order")] == [True]
