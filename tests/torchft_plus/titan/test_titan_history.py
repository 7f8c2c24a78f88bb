"""Going back with ``load_step`` starts a new history, and a second launch leaves the folder alone."""

import logging
import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from in_process import DILOCO, STOCK, saved_steps, saving

from lighthouse.common import exit_status
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.folders import holders, owner
from torchft_plus.core.process import exit_report
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
FOLDER = Path("dump/checkpoint")
BACK = "--checkpointer.load_step=2 --optim.max_norm=0.001"
KEEP_TWO = "--checkpointer.keep_latest_k=2"


@pytest.fixture
def told(monkeypatch):
    """Return the fields of the events that the launcher would get from a rank without a Manager."""
    events = []
    monkeypatch.setattr(exit_report, "emit", lambda kind, **fields: events.append(fields))
    return events


def step_of_launch(job, *flags):
    group = job.build(10, saving(1), *flags)
    group.engine.load_checkpoint()
    group.close()
    return group.state.step


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_after_a_rollback_the_discarded_checkpoints_are_neither_counted_nor_resumed(job, caplog, mode):
    job.train(7, saving(2))
    assert saved_steps() == [2, 4, 6, 7]
    flags = (saving(1), KEEP_TWO, f"--checkpointer.async_mode={mode}")
    with caplog.at_level(logging.WARNING):
        job.train(3, *flags, BACK)
    assert saved_steps() == [2, 3, 4, 6, 7]
    (told,) = {record.getMessage() for record in caplog.records if "discarded" in record.getMessage()}
    assert "4, 6, 7" in told
    continued = job.train(5, *flags)
    assert continued.attempts[0].before.step == 3 and saved_steps() == [4, 5, 6, 7]
    assert [path.name for path in (FOLDER / ".torchft_plus").iterdir()] == ["history.json"]
    with pytest.raises(ConfigError, match=r"load_step is 2.*step 5, remove that key"):
        step_of_launch(job, BACK)
    shutil.copytree(FOLDER, "dump/copy")
    assert step_of_launch(job) == step_of_launch(job, saving(1, "copy")) == 5
    named = "--checkpointer.load_step=4 --checkpointer.exclude_from_loading=dataloader"
    stock = job.train(6, STOCK, saving(100, "copy"), named)
    assert stock.attempts[0].before.weights == continued.attempts[0].after.weights


@pytest.mark.slow
def test_a_launch_that_never_trains_discards_nothing_and_one_that_saves_nothing_does(job):
    job.train(4, DILOCO, saving(2))
    assert step_of_launch(job, DILOCO, BACK) == 2 and step_of_launch(job, DILOCO) == 4
    group = job.build(10, DILOCO, saving(100), BACK)
    group.after_attempt = lambda: group.state.step == 4 and sys.exit(1)  # Like a kill, that saves nothing.
    with pytest.raises(SystemExit):
        group.train()
    assert step_of_launch(job, DILOCO) == 2
    shutil.rmtree(FOLDER / "step-2")
    with pytest.raises(ConfigError, match=r"only checkpoints of a discarded history, up to step 4"):
        step_of_launch(job, DILOCO)
    assert step_of_launch(job, DILOCO, "--checkpointer.load_step=4") == 4


def test_a_damaged_history_and_a_load_step_without_checkpoints_are_refused_with_the_way_out(job):
    with pytest.raises(ConfigError, match=r"load_step is 2, but dump/checkpoint has no checkpoint"):
        step_of_launch(job, BACK)
    (FOLDER / ".torchft_plus").mkdir(parents=True, exist_ok=True)
    (FOLDER / ".torchft_plus/history.json").write_text("{")
    with pytest.raises(ConfigError, match=r"history\.json is damaged.*remove that file"):
        step_of_launch(job)


@pytest.mark.slow
def test_a_second_launch_is_refused_before_it_trains_and_a_reader_is_not(job, told, monkeypatch):
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 0.05)
    monkeypatch.setattr(owner, "_POLL_S", 0.05)
    job.train(1, saving(1))
    first = job.build(2, saving(1))
    first.engine.load_checkpoint()
    holder_of = holders.holder_of
    monkeypatch.setattr(holders, "holder_of", lambda settings: replace(holder_of(settings), token="second"))
    with pytest.raises(ConfigError, match=r"another launch \(job id job2.*dump_folder"):
        step_of_launch(job)
    assert [fields["cause"] for fields in told] == ["folder_in_use"]
    assert step_of_launch(job, "--checkpointer.load_only") == 1
    first.train()
    assert saved_steps() == [1, 2] and step_of_launch(job) == 2


@pytest.mark.slow
def test_the_launcher_learns_of_damaged_checkpoints_although_no_manager_starts(job, told):
    job.train(2, saving(1))
    for file in FOLDER.glob("step-*/*.distcp"):
        file.write_bytes(b"")
    with pytest.raises(ConfigError, match="no other checkpoint is usable"):
        step_of_launch(job)
    assert told == [{"checkpoint": f"{FOLDER}/step-{step}"} for step in (2, 1)]


@pytest.mark.slow
def test_a_rehearsal_may_start_from_an_earlier_run_but_not_in_its_folder(job, monkeypatch):
    def end_now(message, status):
        raise SystemExit(message)

    job.train(2, saving(1))
    monkeypatch.setenv(REHEARSAL_VARIABLE, "first")
    monkeypatch.setattr(exit_status, "end_now", end_now)
    initial = f"--checkpointer.initial_load_path={FOLDER.absolute()}/step-2"
    branch = job.train(3, saving(1, "other"), initial, "--checkpointer.initial_load_model_only=false")
    assert branch.attempts[0].before.step == 2
    with pytest.raises(SystemExit, match="would continue an earlier run"):
        job.train(5, saving(1), KEEP_TWO)
    assert saved_steps() == [1, 2]
