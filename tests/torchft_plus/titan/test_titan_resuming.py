"""Which checkpoint a run resumes from, what it takes from it, and what a failing disk costs."""

import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from in_process import (
    CONSTANT,
    DILOCO,
    ELASTIC,
    EMA,
    STOCK,
    TOKENS,
    accepting,
    micro_batches,
    saved_steps,
    saving,
    stopped,
)
from support.event_logs import events_in
from titan_runs import shown

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.policy.interface import End, Finishing
from torchft_plus.titan import export
from torchft_plus.titan.__main__ import main
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.training.checkpoint_origin import saved_head_in
from torchft_plus.titan.training.step_keeper import StepKeeper

pytestmark = [
    pytest.mark.titan,
    pytest.mark.torchtitan("0.4", "0.5"),
    pytest.mark.filterwarnings("ignore:Detected an existing checkpoint"),
]
FOLDER = Path("dump/checkpoint")
SHARE_STATES = "--fault_tolerance.reader_state_every=1"


def excluding(*names):
    return f"--checkpointer.exclude_from_loading={','.join(names)}"


def loaded(job, steps, *flags, **named):
    group = job.build(steps, *flags, **named)
    group.engine.load_checkpoint()
    return group


@pytest.mark.parametrize("damaged", ["__0_0.distcp", ".metadata"])
def test_a_run_resumes_from_its_newest_intact_checkpoint(job, damaged):
    flags = (EMA, saving(1), CONSTANT if damaged == ".metadata" else ELASTIC)
    straight = job.train(3, *flags)
    file = FOLDER / "step-3" / damaged
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    resumed = job.train(3, *flags)
    assert (resumed.state, resumed.batches) == (straight.state, straight.batches[2:])
    assert any("step-3 is damaged" in one["text"] for one in resumed.events("warning"))
    assert any("step 3 has cost 1 step" in one.get("reservation", "") for one in resumed.events("warning"))
    assert resumed.curve("ft/batches_lost") == [0] and "samples_lost" not in resumed.reservations()
    first, last = (saved_head_in(str(FOLDER / f"step-{step}")).metrics["ledger"] for step in (2, 3))
    assert (
        first["run_id"] == last["run_id"]
        and first["start_id"] != last["start_id"]
        and last["start_step"] == 2
    )


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("written", [1, 2], ids=["last point lost", "nothing lost"])
def test_a_resumed_run_adds_the_points_that_were_not_written_before_its_checkpoint(job, monkeypatch, written):
    def write_until_killed(sink, rows):
        logged.update({row.step: row.values[name] for row in rows})
        if early := [row for row in rows if row.step <= written]:
            write(sink, early)

    name, logged = "loss_metrics/global_avg_loss", {}
    write, flags = TensorBoardSink.write, (saving(1), "--metrics.enable_tensorboard")
    with monkeypatch.context() as patch:
        patch.setattr(TensorBoardSink, "write", write_until_killed)
        job.train(3, *flags)
    shutil.rmtree(FOLDER / "step-3")
    job.train(3, *flags)
    (run,) = {file.parent for file in Path("dump").rglob("events.out.tfevents.*")}
    assert list(logged) == [1, 2, 3] and shown(run)[name] == pytest.approx(logged)


@pytest.mark.slow
def test_diloco_resumes_at_the_last_sync_with_the_global_weights_and_the_outer_momentum(job):
    straight = job.train(4, DILOCO, saving(1))
    assert saved_steps() == [2, 3, 4]
    synced = job.train(4, DILOCO, saving(100), "--checkpointer.load_step=2")
    assert (synced.state, synced.batches) == (straight.state, straight.batches[2:])
    shutil.rmtree(FOLDER / "step-4")
    within = job.train(4, DILOCO, saving(100))
    assert (
        within.batches == straight.batches[2:]
        and within.attempts[0].before.weights == straight.attempts[1].after.weights
    )
    # The inner optimizer is that of step 3.
    assert within.state == replace(straight.state, weights=within.state.weights, moments=within.state.moments)


@pytest.mark.slow
def test_a_constant_batch_keeps_the_checkpoints_split_and_an_elastic_one_refuses_another(job):
    flags = (micro_batches(6), saving(1))
    straight = job.train(2, CONSTANT, *flags, groups=2)
    shutil.rmtree(FOLDER / "step-2")
    with pytest.raises(ConfigError, match="2 virtual ranks"):
        loaded(job, 2, ELASTIC, *flags, groups=3)
    resumed = job.train(2, CONSTANT, *flags, groups=3)
    assert (resumed.state, resumed.batches) == (straight.state, straight.batches[6:])
    assert "samples_lost" not in resumed.reservations()


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    "excluded", [("dataloader", "optimizer", "lr_scheduler"), ("train_state", "lr_scheduler")], ids="-".join
)
def test_exclude_from_loading_has_the_stock_trainers_effect_once(job, monkeypatch, excluded):
    def phase(name, steps, *flags):
        monkeypatch.setenv("TORCHFT_PLUS_CHAIN", str(len(flags)))
        return job.train(steps, STOCK if name == "stock" else CONSTANT, saving(1, name), *flags)

    for name in ("stock", "ours"):
        phase(name, 1)
    stock, ours = (phase(name, 3, excluding(*excluded)) for name in ("stock", "ours"))
    assert (ours.state, ours.batches) == (stock.state, stock.batches)
    assert (
        len(ours.events("warning")) == ("dataloader" in excluded)
        and "samples_lost" not in ours.reservations()
    )
    shutil.rmtree("dump/ours/step-3")
    again = phase("ours", 3, excluding(*excluded))
    assert (again.state, again.batches) == (stock.state, stock.batches[-1:])


@pytest.mark.slow
def test_the_stock_trainer_continues_from_an_export_and_we_from_its_checkpoint(job, capsys):
    ours = job.train(3, CONSTANT, micro_batches(2), saving(1, "ours"), SHARE_STATES)
    folders = ["dump/ours/step-1", str(FOLDER / "step-1")]
    arguments = job.arguments(3, micro_batches(2))
    assert export.main([*folders, *arguments, "--dataloader.shuffle"]) == 2 and not FOLDER.exists()
    assert [export.main([*folders, *arguments]) for _ in range(2)] == [0, 2]
    assert export.main([folders[1], "other", *arguments]) == export.main(folders[:1]) == 2
    stock = job.train(2, STOCK, micro_batches(2), saving(1))
    assert (stock.state, stock.batches) == (ours.attempts[1].after, ours.attempts[1].batches)
    back = loaded(job, 3, CONSTANT, micro_batches(2), saving(100))
    assert back.manager.positions == {"0": 4} and back.manager.reader_states["0"][0] == 4
    assert (back.train().state, back.batches) == (ours.state, ours.attempts[2].batches)
    assert not back.reservations()


@pytest.mark.policy("samples_lost")
def test_a_stock_checkpoint_of_fewer_ranks_continues_its_data_or_is_refused(job):
    stock = job.train(3, STOCK, saving(1))
    for step in (2, 3):
        shutil.rmtree(FOLDER / f"step-{step}")
    with pytest.raises(ConfigError, match=r'of 1 data-parallel ranks.*exclude_from_loading.*"samples_lost"'):
        loaded(job, 2, ELASTIC, saving(100), groups=2)
    ours = job.train(2, saving(100), groups=2)
    assert (ours.batches, ours.manager.positions, ours.reservations()) == (stock.batches[1:], {"0": 3}, [])
    shutil.rmtree(FOLDER / "step-2")
    split = job.train(
        2, "--fault_tolerance.virtual_groups=2", saving(100), accepting("samples_lost"), groups=2
    )
    assert (split.manager.positions, split.reservations()) == ({"0": 1, "1": 1}, ["samples_lost"])


@pytest.mark.slow
def test_an_elastic_run_with_unequal_positions_resumes_whole_with_the_default_batch(job):
    """One group was absent for two of three steps."""
    first, second = (job.train(5, ELASTIC, groups=2, replica=replica).batches for replica in (0, 1))
    job.train(2, ELASTIC, saving(1), SHARE_STATES, groups=2)
    job.train(3, ELASTIC, saving(1), SHARE_STATES, groups=2, replica=1)
    resumed = job.train(5, saving(100), groups=2)
    assert resumed.batches == [first[2], second[1], first[3], second[2]]
    assert resumed.manager.positions == {"0": 4, "1": 3} and "samples_lost" not in resumed.reservations()


@pytest.mark.slow
def test_an_export_has_the_tokens_and_the_position_of_each_stock_rank(job):
    from torchft_plus.titan.training.checkpoint_origin import data_ranks_of, entry_in, head_in

    job.train(1, CONSTANT, micro_batches(4), saving(1), groups=2)
    assert export.main([str(FOLDER / "step-1"), "stock", *job.arguments(1)]) == 0
    assert (data_ranks_of("stock"), entry_in("stock", "train_state.ntokens_seen", 0)) == (2, 2 * TOKENS)
    assert head_in("stock") is None and head_in(str(FOLDER / "step-1")).step == 1
    start = f"--checkpointer.initial_load_path={Path('stock').absolute()} --checkpointer.initial_load_model_only=false"
    back = loaded(job, 2, CONSTANT, micro_batches(4), saving(1, "new"), start)
    assert back.manager.positions == {"0": 2, "1": 2} and back.manager.reader_states.keys() == {"0", "1"}
    assert "samples_lost" not in back.reservations()


@pytest.mark.slow
@pytest.mark.policy("samples_lost")
def test_another_kind_of_loader_continues_a_checkpoint_only_if_it_gives_the_same_batches(job):
    def of_other_loader(*flags):
        group = job.build(2, saving(100), *flags)
        group.trainer.ft_session.port.loader_format = lambda: "another"
        return group

    straight = job.train(2, saving(1))
    shutil.rmtree(FOLDER / "step-2")
    shuffled = of_other_loader("--dataloader.seed=7", "--dataloader.shuffle")
    assert "written with another dataloader" in stopped(shuffled) and saved_steps() == [1]
    same = of_other_loader().train()
    assert (same.state, same.reservations()) == (straight.state, [])


@pytest.mark.slow
def test_a_checkpoint_that_cannot_be_resumed_is_refused_with_the_setting_to_change(job):
    job.train(1, saving(1), "--checkpointer.last_save_model_only=true")
    (weights,) = FOLDER.glob("**/step-1")  # 0.5 keeps it apart.
    weights.rename(FOLDER / "step-1")
    with pytest.raises(ConfigError, match="last_save_model_only"):
        loaded(job, 2, saving(1))
    start = f"--checkpointer.initial_load_path={FOLDER.absolute()}/step-1 --checkpointer.initial_load_model_only=false"
    with pytest.raises(ConfigError, match="initial_load_path"):
        loaded(job, 2, saving(1, "new"), start)


def test_the_first_group_of_a_launch_writes_the_seed_checkpoint_and_the_verdict_depends_on_it(
    job, monkeypatch
):
    history = RunHistory()
    names = ["replica_0", "replica_1"]
    history.add(Event("launcher", 0, 0, "run", fields={"groups": names, "digests_expected": True}))
    end = JobEnd(history, {}, 10, 60)
    current = {name: SimpleNamespace(id=name, replica_id=name) for name in names}
    for replica, awaited, status, steps in ((1, names, 8, []), (0, [], 0, [0])):
        group = job.build(10, saving(1), "--create_seed_checkpoint", groups=2, replica=replica)
        with monkeypatch.context() as patch:
            patch.setenv("TORCHFT_PLUS_LAUNCHED", "1")
            group.engine.save_checkpoint(last_step=True)
        (log,) = Path("events").glob("*.jsonl")
        for row in events_in(log):
            history.add(Event(names[replica], 0, 0, row["kind"], fields=row))
        assert end.poll(current) == [*map(Finishing, awaited)] and end.is_done(current[names[replica]])
        summary = history.summary(end.judge(End(True, "")))
        assert (summary.exit_code, bool(summary.reservations), saved_steps()) == (status, bool(status), steps)


@pytest.mark.slow
def test_a_seed_checkpoint_needs_no_lighthouse_and_is_no_fallback_for_a_damaged_one(job):
    seeding = job.build(1, saving(1), "--create_seed_checkpoint", "--debug.seed=2")
    assert (
        seeding.engine.save_checkpoint(last_step=True) and seeding.trainer.ft_session.context.joined is None
    )
    group = loaded(job, 1, saving(1))
    assert torch.equal(group.weights, seeding.weights)
    group.train()
    (FOLDER / "step-1/.metadata").write_bytes(b"damaged")
    with pytest.raises(ConfigError, match=r"checkpointer\.folder"):
        loaded(job, 2, saving(1))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["disabled", "async"])
def test_a_full_disk_costs_one_checkpoint_and_not_the_run(job, mode, monkeypatch):
    (full := FOLDER / "step-2").mkdir(parents=True)
    (full / "__0_0.distcp").symlink_to("/dev/full")
    monkeypatch.setattr(StepKeeper, "make_room", lambda *_: False)  # It would remove the link as a leftover.
    (unfinished := FOLDER / "step-1").mkdir()  # Another group may still be writing it.
    group = job.train(4, saving(2), f"--checkpointer.async_mode={mode}")
    (failure,) = group.events("not_saved")
    assert failure["step"] == 2 and "No space left" in failure["text"]
    assert saved_steps() == [4] and unfinished.exists() and not full.exists()


@pytest.mark.slow
def test_a_save_that_always_raises_costs_only_its_checkpoints(job, monkeypatch):
    monkeypatch.setattr("torch.distributed.checkpoint.async_save", lambda *_, **__: 1 / 0)
    group = job.train(3, saving(1), "--checkpointer.async_mode=async")
    assert [one["step"] for one in group.events("not_saved")] == [1, 2] and saved_steps() == [3]


def test_the_entry_point_trains_and_turns_a_failed_set_up_into_status_2(job, monkeypatch, capsys):
    monkeypatch.setattr("torchtitan.train.init_logger", lambda: None)
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", job.address)
    assert main(job.arguments(1, "--hf_assets_path=none")) == 2
    assert "Traceback" in capsys.readouterr().err
    assert main(job.arguments(1, saving(1, "nowhere://bucket/run"))) == 2
    assert "unknown protocol" in capsys.readouterr().err
    assert main(job.arguments(1, "--parallelism.tensor_parallel_degree=2")) == 2
    assert "needs 2 ranks" in capsys.readouterr().err
    assert main(job.arguments(1, saving(1))) == 0 and saved_steps() == [1]
