"""A job moves in and out: from the same checkpoint, one group that computes for two ranks trains what the stock job does."""

import dataclasses
import shutil
from collections import Counter

import accelerate
import pytest
import torch
from forked_groups import run
from moving_jobs import JOBS, RANKS, train
from support.ports import free_port

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager
from torchft_plus.core.manager.end import process_end
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600), pytest.mark.xdist_group("stock_checkpoints")]
IN_CI = ("trainer", "trainer_stream", "lightning", "lightning_stream")
"""The stock runs of these jobs are played together, for each framework."""


def play(folder, runs, stock=True):
    """``runs`` has a job's name, an output folder and a checkpoint for each run. Return the results by output folder."""
    groups, ranks = (1, RANKS) if stock else (RANKS, 1)
    run(folder, "moving_jobs.py", "any", groups, ranks, stock=stock, runs=runs)
    first, second = (torch.load(folder / f"results-{rank}.pt") for rank in range(RANKS))
    return {name: one | {"batches": one["batches"] | second[name]["batches"]} for name, one in first.items()}


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    """``stock(name, checkpoint)`` returns that checkpoint of the stock job, and its result when it resumes from it."""
    played = {}

    def result(name, checkpoint):
        if name not in played:
            folder, runs = tmp_path_factory.mktemp("stock"), []
            alike = [one for one in IN_CI if JOBS[one].framework == JOBS[name].framework]
            names = alike if name in IN_CI else [name]
            for job in names:
                runs += [(job, job, None)]
                runs += [(job, f"{job} {one}", str(folder / job / one)) for one in JOBS[job].checkpoints]
            played.update(dict.fromkeys(names, (folder, play(folder, runs))))
        folder, results = played[name]
        return folder / name / checkpoint, results.get(f"{name} {checkpoint}")

    return result


@pytest.fixture
def ours(monkeypatch, tmp_path):
    """``ours(job, checkpoint)`` trains in this process, as the only running one of ``groups`` groups."""
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1"}
    for variable, value in (place | {"PL_GLOBAL_SEED": 0, "PL_SEED_WORKERS": 0}).items():
        monkeypatch.setenv(variable, str(value))

    def resume(job, checkpoint, output="ours", groups=RANKS, **options):
        monkeypatch.setenv("NUM_REPLICA_GROUPS", str(groups))
        monkeypatch.setenv("MASTER_PORT", str(free_port()))
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            manager = Manager(
                lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False
            )
            try:
                return train(job, tmp_path / output, checkpoint, manager, **options)
            finally:
                manager.shutdown()
                accelerate.state.AcceleratorState._reset_state(True)
                accelerate.state.GradientState._reset_state()
                if torch.distributed.is_initialized():
                    torch.distributed.destroy_process_group()

    return resume


def assert_same(result, expected):
    assert (result["step"], sorted(result["batches"])) == (expected["step"], sorted(expected["batches"]))
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    ("name", "checkpoint"),
    [
        pytest.param(name, checkpoint, marks=() if name in IN_CI else pytest.mark.long)
        for name, job in JOBS.items()
        for checkpoint in job.checkpoints
    ],
)
@pytest.mark.variants(long=5)
def test_a_stock_checkpoint_is_resumed_as_by_the_stock_job(stock, ours, tmp_path, caplog, name, checkpoint):
    path, expected = stock(name, checkpoint)
    if JOBS[name].manual:  # It waits for all groups.
        result = play(tmp_path / "groups", [(name, "ours", str(path))], stock=False)["ours"]
    else:
        result = ours(JOBS[name], path)
    # An older transformers adds the gradients of a stream's short last step to the next one.
    sizes = Counter(step for step, *_ in expected["batches"])
    carries_over = name == "trainer_stream" and max(sizes.values()) > 2 * RANKS
    assert ("to the next epoch's first step" in caplog.text) == carries_over
    if not carries_over:
        assert_same(result, expected)


@pytest.mark.parametrize(
    ("name", "first", "second"),
    [
        pytest.param("trainer_own_sampler", "checkpoint-4", "checkpoint-5", marks=pytest.mark.long),
        ("lightning", "step=4.ckpt", "step=5.ckpt"),
        ("lightning_stream", "step=4.ckpt", "step=7.ckpt"),
    ],
)
def test_our_later_checkpoints_continue_the_same_run(stock, ours, tmp_path, caplog, name, first, second):
    path, expected = stock(name, first)
    ours(JOBS[name], path)
    assert "samples may be repeated" in caplog.text
    result = ours(JOBS[name], tmp_path / "ours" / second, "again")
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=1e-5)


def test_the_stock_trainer_resumes_from_our_checkpoints_as_from_its_own(stock, ours, tmp_path):
    ours(JOBS["trainer"], None)
    checkpoints = JOBS["trainer"].checkpoints
    results = play(
        tmp_path / "stock", [("trainer", one, str(tmp_path / "ours" / one)) for one in checkpoints]
    )
    for checkpoint in checkpoints:
        assert_same(results[checkpoint], stock("trainer", checkpoint)[1])


def test_trainer_skips_a_checkpoint_that_the_stock_job_did_not_finish(stock, ours, tmp_path):
    path, expected = stock("trainer", "checkpoint-3")
    for name in ("checkpoint-3", "checkpoint-4", "checkpoint-5"):
        shutil.copytree(path.with_name(name), tmp_path / "ours" / name)
    (tmp_path / "ours/checkpoint-5/trainer_state.json").unlink()
    (tmp_path / "ours/checkpoint-4/optimizer.pt").write_bytes(b"PK\x03\x04")
    assert_same(ours(JOBS["trainer"], True), expected)


def changed(name, **settings):
    return dataclasses.replace(JOBS[name], settings=JOBS[name].settings | settings)


MISFITS = [
    ("trainer", "checkpoint-4", {}, {"width": 6}, "does not fit this script"),
    ("trainer", "checkpoint-4", {}, {"groups": 3}, "this run's 3 ranks"),
    ("trainer", "checkpoint-4", {"gradient_accumulation_steps": 1}, {}, "would have trained 0.8"),
    ("trainer_stream", "checkpoint-1", {}, {"groups": 3}, "saved by 2 ranks"),
    ("lightning", "epoch=0.ckpt", {}, {"width": 6}, "does not fit this script"),
    ("lightning", "epoch=0.ckpt", {}, {"groups": 3}, "5 batches in an epoch, but this run has 4"),
    ("lightning", "step=2.ckpt", {"accumulate_grad_batches": 3}, {}, "fewer than accumulate_grad_batches"),
]


@pytest.mark.parametrize(("name", "checkpoint", "settings", "options", "message"), MISFITS)
def test_a_checkpoint_that_does_not_fit_is_refused(stock, ours, name, checkpoint, settings, options, message):
    with pytest.raises(CheckpointMismatch, match=message) as refusal:
        ours(changed(name, **settings), stock(name, checkpoint)[0], **options)
    assert process_end.is_refusal(refusal.value)


@pytest.mark.parametrize(("name", "checkpoint", "settings", "options"), [one[:4] for one in MISFITS[::2]])
def test_a_group_with_peers_fetches_the_state_instead(
    stock, ours, monkeypatch, name, checkpoint, settings, options
):
    class Joins(Exception):
        pass

    def join(manager):
        assert manager.current_step() == 0 and not manager._runtime.has_state
        raise Joins

    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: True)
    monkeypatch.setattr(Manager, "ensure_step", join)
    with pytest.raises(Joins):
        ours(changed(name, **settings), stock(name, checkpoint)[0], **options)


@pytest.mark.parametrize(
    ("absent", "present", "message"),
    [
        ("rng_state* optimizer.pt scheduler.pt", "other", "save_only_model"),
        ("optimizer.pt", "global_step4", "deepspeed"),
    ],
)
def test_trainer_refuses_a_checkpoint_without_its_optimizer(stock, ours, tmp_path, absent, present, message):
    path = shutil.copytree(stock("trainer", "checkpoint-4")[0], tmp_path / "checkpoint-4")
    for file in [file for pattern in absent.split() for file in path.glob(pattern)]:
        file.unlink()
    (path / present).mkdir()
    with pytest.raises(CheckpointMismatch, match=message):
        ours(JOBS["trainer"], path)
