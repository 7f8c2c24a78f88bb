"""A trainer never ends with the only copy of its steps, with or without a checkpointer, and then continues as the stock job."""

from dataclasses import replace
from enum import Enum
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from in_process import CONSTANT, DILOCO, ELASTIC, EMA, STOCK, micro_batches, saved_steps, saving, sigterm

from torchft_plus.core.config.options import FAULT_STEP_VARIABLE
from torchft_plus.core.manager.job.folders import holders, owner
from torchft_plus.core.manager.job.saves.last_copy import LastCopy
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import loaded_program
from torchft_plus.titan.training import unfinished

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]


def bad_row(group):
    raise TypeError("a bad row")


def left_steps():
    return sorted(int(path.parent.name[5:]) for path in Path("dump").glob("unfinished-*/step-*/.metadata"))


def first_step(group):
    return group.attempts[0].before.step + 1


@pytest.mark.parametrize("batch", [ELASTIC, CONSTANT], ids=["elastic", "constant"])
def test_without_a_checkpointer_the_same_job_continues_after_a_stop_and_an_exception(job, batch):
    flags = (EMA, micro_batches(2))
    stock = job.train(7, STOCK, *flags)
    job.train(7, batch, *flags, faults={2: sigterm})
    assert left_steps() == [2]
    with pytest.raises(TypeError, match="a bad row"):
        job.train(7, batch, *flags, faults={3: bad_row})
    assert left_steps() == [2, 4]
    job.train(7, batch, *flags, faults={1: sigterm})
    assert left_steps() == [4, 5]
    last = job.train(7, batch, *flags)
    assert (first_step(last), last.state) == (6, stock.state)
    assert not list(Path("dump").rglob("unfinished-*")) and not saved_steps()


def test_diloco_continues_from_its_last_sync(job):
    with pytest.raises(TypeError):
        job.train(6, DILOCO, faults={4: bad_row})
    assert left_steps() == [2] and first_step(job.train(6, DILOCO)) == 3


def test_a_job_with_other_settings_starts_over_and_keeps_the_others_save(job):
    job.train(4, faults={2: sigterm})
    other = job.train(4, "--optim.max_norm=0.5")
    assert first_step(other) == 1 and left_steps() == [2]
    (folder,) = Path("dump").absolute().glob("unfinished-*")
    assert any(str(folder) in one["text"] for one in other.events("warning"))
    folder.rename("dump/checkpoint")
    assert first_step(job.train(4, "--optim.max_norm=0.5", saving(9))) == 3


@pytest.mark.parametrize(
    ("edited", "first"),
    [("def scale(x):\n    return x * 3\n", 1), ("def scale(x):\n    return x * 2  # A note.\n", 3)],
)
def test_a_job_continues_a_save_only_if_its_code_is_unchanged(job, monkeypatch, edited, first):
    def import_in_a_new_process(text):
        Path("layers.py").write_text(text)
        monkeypatch.setattr(loaded_program, "_parts", {})
        monkeypatch.setattr(loaded_program, "_numbers", {})
        loaded_program._note_source("layers", Path("layers.py").absolute())

    loaded_program.note_modules()
    monkeypatch.setattr(loaded_program, "_rewrites", {})
    import_in_a_new_process("def scale(x):\n    return x * 2\n")
    job.train(4, faults={2: sigterm})
    import_in_a_new_process(edited)
    assert first_step(job.train(4)) == first


def test_a_job_that_finishes_leaves_the_save_of_a_live_launch_of_the_same_command(job, monkeypatch):
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 0.05)
    monkeypatch.setattr(owner, "_POLL_S", 0.05)
    job.train(4, faults={2: sigterm})
    (folder,) = Path("dump").absolute().glob("unfinished-*")
    resumed = job.build(4)
    resumed.engine.load_checkpoint()
    settings = job_of(resumed.manager).settings
    holder_of = holders.holder_of
    with monkeypatch.context() as patch:
        patch.setattr(holders, "holder_of", lambda one: replace(holder_of(one), token="twin", job_id="twin"))
        unfinished.remove(str(folder), settings)
    assert left_steps() == [2]
    resumed.train()
    assert not folder.exists()


def test_the_digest_tells_types_choices_and_closures_apart():
    def scaled(factor):
        return lambda value: value * factor

    values = [torch.float16, torch.bfloat16, *Enum("Kind", "a b"), scaled(1), scaled(2), Path("a"), Path("b")]
    values += [
        lambda row: row["text"],
        lambda row: row["summary"],
        lambda row: row.text,
        lambda row: row.title,
    ]
    values += [SimpleNamespace(size=1), SimpleNamespace(size=2)]
    assert len({repr(unfinished._plain(value)) for value in values}) == len(values)
    assert unfinished._plain([scaled(1), object()]) == unfinished._plain([scaled(1), object()])


def test_a_logger_that_fails_after_the_update_loses_no_step(job):
    stock = job.train(4, STOCK, EMA)
    group = job.build(4, EMA)
    group.trainer.metrics_processor.should_log = lambda step: step == 2
    group.trainer.metrics_processor.log = lambda *_, **__: bad_row(group)
    with pytest.raises(TypeError):
        group.train()
    assert left_steps() == [2] and job.train(4, EMA).state == stock.state


def test_checkpointer_false_opts_out(job):
    group = job.train(4, "--checkpointer=false", faults={2: sigterm})
    assert not left_steps()
    assert any("no checkpoint is written" in one["text"] for one in group.events("warning"))


def test_an_exception_saves_between_steps_but_not_within_the_update(job):
    group = job.build(4, saving(9))
    group.after_attempt = lambda: len(group.attempts) == 2 and bad_row(group)
    with pytest.raises(TypeError):
        group.train()
    assert saved_steps() == [2]

    group = job.build(4, saving(9))
    group.engine.optim.lr_schedulers.step = lambda: bad_row(group)
    with pytest.raises(TypeError):
        group.train()
    assert group.manager.current_step() == 3 and saved_steps() == [2]


def test_a_restarted_group_saves_before_the_step_of_its_fault(job, monkeypatch):
    monkeypatch.setenv(FAULT_STEP_VARIABLE, "3")
    group = job.train(5, saving(9))
    assert saved_steps() == [2, 3, 5] and group.state == job.train(5, STOCK).state


def test_a_save_within_a_step_changes_neither_that_step_nor_the_mode_of_later_saves(job):
    stock = job.train(4, STOCK, EMA, micro_batches(2))
    flags = (CONSTANT, EMA, micro_batches(2), saving(9), "--checkpointer.async_mode=async")

    def at_risk(group):
        job_of(group.manager).parts.get(LastCopy)._save("the test says so", within_step=True)
        assert group.trainer.ft_session.port.checkpoints.is_asynchronous()

    assert job.train(4, *flags, faults={3: at_risk}).state == stock.state
    resumed = job.train(4, *flags, "--checkpointer.load_step=2")
    assert (first_step(resumed), resumed.state) == (3, stock.state)
