"""A save through torchtitan's checkpoint manager survives a death or a full disk at each operation. See ``save_sweep``."""

import importlib.util
import shutil
import threading
from dataclasses import replace
from types import SimpleNamespace

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

import torch
import torch.distributed as dist
from save_sweep import NEW, OLD, OLDEST, TIMEOUT, Sweep, WrongCheckpoint, stamp_of
from torch.distributed.checkpoint import FileSystemWriter

from lighthouse.common.deadlines import storage as deadlines
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, prepare
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import load_adapter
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
        context = SimpleNamespace(manager=manager, port=SimpleNamespace(checkpoints=port, device="cpu"))
        self._disk = Disk(context, CommittedCheckpoints(port))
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
def sweep(tmp_path, writer):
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


@pytest.mark.parametrize("is_last", [False, True], ids=["periodic", "final"])
def test_a_save_that_prunes(sweep, is_last):
    for step in (OLDEST, OLD):
        sweep.save(step, step)
    sweep.is_last = is_last
    sweep.run(OLD)
    assert is_last or not (sweep.root / f"step-{OLDEST}").exists()


@pytest.mark.xfail(
    reason="torchtitan overwrites the checkpoint in place, and a failed save removes it",
    raises=WrongCheckpoint,
    strict=True,
)
def test_a_second_save_of_the_same_step(sweep):
    sweep.save(OLD)
    sweep.run(OLD)


@pytest.mark.slow
@pytest.mark.parametrize(("silent", "ending"), [("write", "stop"), ("listing", "last step")])
def test_silent_storage_costs_only_periodic_asynchronous_saves(tmp_path, writer, monkeypatch, silent, ending):
    monkeypatch.setattr(deadlines, "EARLIER_WRITE", replace(deadlines.EARLIER_WRITE, s=0.5))
    stock = stock_checkpointer(tmp_path, torch.nn.Linear(4, 1), torch.zeros(4), async_mode="async")
    port = StockCheckpoints(stock, write_timeout_s=60)
    context = SimpleNamespace(
        manager=writer,
        port=SimpleNamespace(checkpoints=port, device="cpu"),
        plugin=SimpleNamespace(fault_tolerance=SimpleNamespace(busy_timeout_ms=60_000)),
    )
    disk, answers, staged_in = Disk(context, CommittedCheckpoints(port)), threading.Event(), []
    owner, name = (FileSystemWriter, "write_data") if silent == "write" else (port, "list_folder")
    call, wait = getattr(owner, name), stock.maybe_wait_for_staging
    monkeypatch.setattr(owner, name, lambda *arguments: answers.wait(60) and call(*arguments))
    monkeypatch.setattr(
        stock, "maybe_wait_for_staging", lambda: staged_in.append(writer._status.activity) or wait()
    )
    try:
        assert [disk.save(step, False) for step in (1, 2, 3)] == [silent == "write", False, False]
        threading.Timer(0.2, answers.set).start()
        disk.save_before_leaving(3) if ending == "stop" else disk.save(4, True)
        assert (port.complete_steps(), staged_in) == (
            ([3, 1], ["saving"]) if silent == "write" else ([4], [])
        )
    finally:
        answers.set()
        stock.close()
