"""A save through torchtitan's checkpoint manager survives a death or a full disk at each operation. See ``save_sweep``."""

import importlib.util
import multiprocessing
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

import torch
import torch.distributed as dist
from support.save_sweep import NEW, OLD, OLDEST, TIMEOUT, Sweep, WrongCheckpoint, run_now, stamp_of
from torch.distributed.checkpoint import FileSystemWriter, _async_process_executor, state_dict_saver
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, prepare
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.folders import keeper
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles, name_of
from torchft_plus.core.manager.job.folders.claims import Claim, ClaimHolder
from torchft_plus.core.manager.job.saves import backlog
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import worker_signals
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import load_adapter
from torchft_plus.titan.stock import stager
from torchft_plus.titan.stock.checkpoints import StockCheckpoints
from torchft_plus.titan.training.checkpoint import CommittedCheckpoints
from torchft_plus.titan.training.disk import Disk

pytestmark = [pytest.mark.titan, pytest.mark.filterwarnings("ignore:Detected an existing checkpoint")]


def stock_checkpointer(folder, model, moments, **more):
    options = {"folder": str(folder), "interval": 1, "keep_latest_k": 2, "last_save_model_only": False}
    options |= more
    parts = {
        "model_parts": [model],
        "optimizers": {"exp_avg": moments},
        "lr_schedulers": {},
        "sd_adapter": None,
    }
    version = versions.check_installed()
    load_adapter(version)  # It lets torchtitan be imported without a GPU.
    if version == (0, 2):
        from torchtitan.components.checkpoint import CheckpointConfig, CheckpointManager

        config = CheckpointConfig(enable=True, **options)
        return CheckpointManager(checkpoint_config=config, dataloader=None, states={}, **parts)
    from torchtitan.components.checkpointer import CheckpointManager

    if version == (0, 3):
        config = CheckpointManager.Config(enable=True, **options)
        return CheckpointManager(config, dataloader=None, states={}, **parts)
    return CheckpointManager(CheckpointManager.Config(**options), ema=None, extra_states={}, **parts)


class TitanSweep(Sweep):
    def __init__(self, root, manager):
        super().__init__(root, manager)
        self._model = torch.nn.Linear(4, 1, bias=False).requires_grad_(False)
        self._moments = torch.zeros(4)
        stock = stock_checkpointer(root, self._model, self._moments)
        # torchtitan's thread would delete at a different point of each save.
        stock.close()
        stock.purge_queue.put = lambda path: shutil.rmtree(path, ignore_errors=True)
        port = StockCheckpoints(stock, write_timeout_s=-1)
        self._disk = disk_of(manager, port)
        self.is_last = False

    @property
    def may_raise(self):
        return self.is_last

    def save(self, stamp, step=NEW):
        self._fill(stamp)
        return self._disk.save(step, self.is_last)

    def resume(self):
        self._fill(0)
        if not self._disk.load(-1):  # torch's own loader reads the files.
            return None
        if self._disk.warnings:
            raise WrongCheckpoint(self._disk.warnings)
        return stamp_of(self._model.weight, self._moments)

    def _fill(self, stamp):
        self._model.weight.fill_(stamp)
        self._moments.fill_(stamp)


@pytest.fixture
def sweep(tmp_path, writer, monkeypatch):
    monkeypatch.setattr(keeper, "start_reading", run_now)  # The order of the operations is then fixed.
    (tmp_path / "notes.txt").write_text("the user's")
    return TitanSweep(tmp_path, writer)


@pytest.fixture
def writer():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        manager = Manager(
            lighthouse_addr=lighthouse.address(),
            replica_id="replica_0",
            handle_sigterm=False,
            timeout=TIMEOUT,
        )
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        try:
            layer = torch.nn.Linear(1, 1)
            model, optimizer = prepare(manager, layer, torch.optim.SGD(layer.parameters()))
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()  # The group is now the writer.
            yield manager
        finally:
            manager.shutdown()
            dist.destroy_process_group()


def test_the_first_save(sweep):
    sweep.run(None)


@pytest.mark.slow
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("is_last", [False, True], ids=["periodic", "final"])
def test_a_save_that_prunes(sweep, is_last):
    for step in (OLDEST, OLD):
        sweep.save(step, step)
    sweep.is_last = is_last
    sweep.run(OLD)
    assert is_last or not (sweep.root / f"step-{OLDEST}").exists()


@pytest.mark.slow
def test_a_second_save_of_the_same_step(sweep):
    sweep.save(OLD)
    sweep.run(OLD)


def test_the_save_on_leaving_removes_no_checkpoint(sweep):
    for step in (OLDEST, OLD):
        sweep.save(step, step)
    port = sweep._disk._context.port.checkpoints
    port._checkpointer.interval = 1000
    sweep._disk.save_before_leaving(NEW)
    assert port.complete_steps() == [NEW, OLD, OLDEST]


@pytest.mark.parametrize("other", ["is of an earlier run", "completes", "fails", "dies", "hangs"])
def test_without_the_lighthouse_one_leaving_group_writes_and_the_others_wait(
    sweep, writer, monkeypatch, other
):
    def end_other_save(_):
        waits.append(other)
        if other == "completes":
            (folder / ".metadata").touch()
        if other in ("completes", "fails"):
            claims.remove([name_of(holder)])
        elif other == "hangs":
            claims.write(Claim(holder, 1, heartbeats=len(waits)))

    context, job, folder, waits = sweep._disk._context, job_of(writer), sweep.root / f"step-{NEW}", []
    context.port.checkpoints._checkpointer.interval = 1000
    context.plugin.fault_tolerance.busy_timeout_ms = 100_000
    folder.mkdir()
    holder = ClaimHolder("replica_1", "other", "job", "node:1")
    quorum_id = writer.last_commit().quorum_id - (other == "is of an earlier run")
    claims = ClaimFiles(LocalStorage(), str(sweep.root), f"leaver-{NEW}-{quorum_id}")
    claims.write(Claim(holder, 1, heartbeats=0))
    monkeypatch.setattr(job.peers._barriers._link, "ask", lambda *_, **__: None)
    clock = SimpleNamespace(monotonic=lambda: len(waits), sleep=end_other_save)
    monkeypatch.setattr("torchft_plus.core.manager.job.folders.keeper.time", clock)
    monkeypatch.setattr("torchft_plus.core.manager.job.folders.owner.time", clock)
    warnings = []
    context.warn = warnings.append
    assert job.peers.barrier_with_leavers(holds_state=True)
    sweep._disk.save_before_leaving(NEW)
    assert (
        len(waits) == {"is of an earlier run": 0, "completes": 1, "fails": 1, "dies": 45, "hangs": 100}[other]
    )
    assert bool(list(folder.glob("*.distcp"))) == (other in ("is of an earlier run", "fails", "dies"))
    assert bool(warnings) == (other == "hangs")


def test_a_group_that_leaves_alone_overwrites_no_checkpoint(sweep):
    sweep.save(OLD)
    sweep._disk._context.port.checkpoints._checkpointer.interval = 1000
    sweep._fill(NEW)
    sweep._disk.save_before_leaving(NEW)
    assert sweep.resume() == OLD


def test_what_a_dead_writer_has_left_is_not_among_the_checkpoints_to_keep(sweep):
    sweep.save(1, 1)
    (sweep.root / "step-2").mkdir()
    for step, kept in ((3, [3, 1]), (4, [4, 3])):
        sweep.save(step, step)
        assert sweep._disk._context.port.checkpoints.complete_steps() == kept


@pytest.mark.torchtitan("0.4", "0.5")
def test_a_longer_run_skips_an_export_and_keeps_it_if_a_save_of_its_step_fails(sweep, monkeypatch):
    (index := sweep.root / f"step-{NEW}/model.safetensors.index.json").parent.mkdir()
    index.touch()
    assert sweep.resume() is None
    with pytest.raises(ConfigError):
        sweep._disk.load(NEW)
    sweep.save(OLD, OLD)
    monkeypatch.setattr(FileSystemWriter, "finish", lambda *_, **__: 1 / 0)
    assert not sweep.save(NEW) and index.exists() and sweep.resume() == OLD


def test_a_save_that_fails_before_it_writes_leaves_the_earlier_checkpoint_of_its_step(sweep, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    sweep.save(OLD)
    monkeypatch.setattr(FileSystemWriter, "write_data", refuse)
    assert not sweep.save(NEW) and sweep.resume() == OLD


@pytest.mark.torchtitan("0.5")
def test_a_failed_export_is_removed_and_leaves_the_checkpoint_of_its_step(sweep, monkeypatch):
    def refuse(*arguments, **named):
        raise PermissionError

    sweep.save(OLD)
    sweep._disk._context.port.checkpoints._checkpointer.last_save_model_only = sweep.is_last = True
    monkeypatch.setattr(FileSystemWriter, "finish", refuse)
    with pytest.raises(BaseException, match="PermissionError"):
        sweep.save(NEW)
    assert list((sweep.root / "exports").iterdir()) == [] and sweep.resume() == OLD


def disk_of(writer, port):
    context = SimpleNamespace(
        manager=writer,
        joined=writer,
        warn=job_of(writer).events.warn,
        port=SimpleNamespace(checkpoints=port, device="cpu", model_parts=(), optimizers=()),
        plugin=SimpleNamespace(
            replica_name="replica_0",
            checkpoint_table="checkpoint",
            fault_tolerance=SimpleNamespace(busy_timeout_ms=60_000),
        ),
    )
    return Disk(context, CommittedCheckpoints(port), lambda: job_of(writer).settings)


def test_torchtitan_never_raises_the_error_of_a_background_save(tmp_path, writer, caplog):
    def save(step, last_step):
        stock.staging = True
        stock.staging_future = stock.save_future = Future()
        stock.save_future.set_exception(MemoryError())

    stock = stock_checkpointer(
        tmp_path, torch.nn.Linear(4, 1), torch.zeros(4), async_mode="async_with_pinned_mem"
    )
    stock.save = save
    port = StockCheckpoints(stock, write_timeout_s=60)
    disk_of(writer, port).save(1, False)
    stock.maybe_wait_for_staging()
    stock.close()
    assert isinstance(port.upload().exception(), MemoryError)
    (logged,) = (record for record in caplog.records if "could not be written" in record.getMessage())
    assert logged.exc_info[1] is port.upload().exception()


@pytest.mark.parametrize("closes_after_use", [False, True], ids=["installed torch", "like torch 2.11"])
def test_every_pinned_save_is_written_from_the_same_memory(tmp_path, writer, monkeypatch, closes_after_use):
    def stage(self, state, stage=DefaultStager._stage):
        staged = stage(self, state)
        if closes_after_use:
            self._state_dict_stager.close()
        copies.append(staged)
        return staged

    def without_a_gpu(self, options, initialise=DefaultStager.__init__):
        initialise(self, replace(options, use_pinned_memory=False, use_non_blocking_copy=False))

    copies = []
    monkeypatch.setattr(DefaultStager, "_stage", stage)
    monkeypatch.setattr(DefaultStager, "__init__", without_a_gpu)
    monkeypatch.setattr(stager, "_torch_reuses_buffers", stager._torch_reuses_buffers.__wrapped__)
    # A thread writes, because torch's process would take seconds to start.
    monkeypatch.setattr(
        state_dict_saver,
        "_ProcessBasedAsyncCheckpointExecutor",
        state_dict_saver._ThreadBasedAsyncCheckpointExecutor,
    )
    model = torch.nn.Linear(4, 1).requires_grad_(False)
    stock = stock_checkpointer(tmp_path, model, torch.zeros(4), async_mode="async_with_pinned_mem")
    port = StockCheckpoints(stock, write_timeout_s=60)
    disk = disk_of(writer, port)
    try:
        for step in (1, 2):
            model.weight.fill_(step)
            disk.save(step, False)
            port.upload().result(60)
    finally:
        stock.close()
    assert len({staged["weight"].data_ptr() for staged in copies[-2:]}) == 1
    for step in (1, 2):
        loaded = {"weight": torch.zeros(1, 4)}
        dist.checkpoint.load(loaded, checkpoint_id=port.path_of(step), no_dist=True)
        assert loaded["weight"].tolist() == [[step] * 4]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_checkpoint_process_outlives_a_schedulers_signal_and_is_replaced_if_it_dies(
    tmp_path, writer, monkeypatch
):
    def save(step):
        disk.save(step, False)
        port.upload().result(250)
        (process,) = set(multiprocessing.active_children()) - others
        return process

    def kill(process):
        process.kill()
        process.join(60)

    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setattr(_async_process_executor, "_CHECKPOINT_PROCESS", None)
    worker_signals.leave_to_parent((signal.SIGTERM, signal.SIGUSR1))
    others = set(multiprocessing.active_children())
    options = {"async_mode": "async_with_pinned_mem", "keep_latest_k": 0}
    stock = stock_checkpointer(tmp_path, torch.nn.Linear(4, 1), torch.zeros(4), **options)
    stock.stager = DefaultStager(StagingOptions(use_pinned_memory=False, use_non_blocking_copy=False))
    if versions.check_installed() >= (0, 5):  # It makes the stager's GPU stream wait for the optimizer's.
        stock.stager._staging_stream = torch.cpu.Stream()
        monkeypatch.setattr(torch.accelerator, "current_stream", torch.cpu.current_stream)
    port = StockCheckpoints(stock, write_timeout_s=60)
    disk = disk_of(writer, port)
    try:
        first = save(1)
        subprocess.run(["sh", "-c", f"kill -TERM {first.pid}"], check=True)
        assert save(2) is first
        kill(first)
        kill(save(3))
        stock.interval = 100
        disk.save_before_leaving(4)
        assert port.complete_steps() == [4, 3, 2, 1] and set(multiprocessing.active_children()) <= others
    finally:
        stock.close()


@pytest.mark.long
@pytest.mark.slow
def test_the_other_group_waits_while_the_first_save_pins_its_memory(tmp_path, monkeypatch):
    timeout = timedelta(seconds=20)

    def train(name):
        manager = Manager(
            lighthouse_addr=lighthouse.address(), replica_id=name, handle_sigterm=False, timeout=timeout
        )
        layer, disk, contributors = torch.nn.Linear(1, 1), disk_of(manager, port), []
        model, optimizer = prepare(manager, layer, torch.optim.SGD(layer.parameters()))
        try:
            while manager.current_step() < 5:
                optimizer.zero_grad()
                model(torch.ones(1)).backward()
                optimizer.step()
                contributors.append(manager.last_outcome.contributors)
                if manager.current_step() == 3 and manager.is_writer_group():
                    disk.save(3, False)
        finally:
            manager.shutdown()
        return contributors[-2:]

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    stock = stock_checkpointer(tmp_path, torch.nn.Linear(4, 1), torch.zeros(4), async_mode="async")
    port = StockCheckpoints(stock, write_timeout_s=60)
    monkeypatch.setattr(port, "wait_for_staging", lambda: time.sleep(1.2 * timeout.seconds))
    try:
        with (
            LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=2) as lighthouse,
            ThreadPoolExecutor(2) as pool,
        ):
            assert list(pool.map(train, ["replica_0", "replica_1"], timeout=100)) == [[2, 2]] * 2
        assert port.complete_steps() == [3]
    finally:
        stock.close()
        dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.parametrize(("silent", "ending"), [("write", "stop"), ("listing", "last step")])
def test_silent_storage_costs_only_periodic_asynchronous_saves(tmp_path, writer, monkeypatch, silent, ending):
    monkeypatch.setattr(backlog, "EARLIER_WRITE_S", 0.5)
    stock = stock_checkpointer(tmp_path, torch.nn.Linear(4, 1), torch.zeros(4), async_mode="async")
    port = StockCheckpoints(stock, write_timeout_s=60)
    disk, answers, staged_in = disk_of(writer, port), threading.Event(), []
    owner, name = (FileSystemWriter, "write_data") if silent == "write" else (port, "list_folder")
    call, wait = getattr(owner, name), stock.maybe_wait_for_staging
    monkeypatch.setattr(owner, name, lambda *arguments: answers.wait(60) and call(*arguments))
    monkeypatch.setattr(
        stock,
        "maybe_wait_for_staging",
        lambda: staged_in.append(writer._status.activity or writer._stepper._phase) or wait(),
    )
    try:
        assert [disk.save(step, False) for step in (1, 2, 3)] == [silent == "write", False, False]
        assert staged_in == ["pinning a checkpoint's memory"] * (silent == "write")
        threading.Timer(0.2, answers.set).start()
        disk.save_before_leaving(3) if ending == "stop" else disk.save(4, True)
        assert port.complete_steps() == ([3, 1] if silent == "write" else [4])
        assert set(staged_in[silent == "write" :]) <= {"saving"}
    finally:
        answers.set()
        stock.close()
