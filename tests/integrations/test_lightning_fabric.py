"""The strategy suits each of Lightning's front ends, and refuses the Fabric loops that it cannot protect."""

from contextlib import ExitStack

import lightning
import lightning_fabric
import pytest
import pytorch_lightning
import torch
from lightning_recipes import POINTS, Stream
from support.ports import free_port
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, SettingsError
from torchft_plus.integrations.lightning import FaultTolerantStrategy


@pytest.fixture
def launch(monkeypatch):
    """``launch(**arguments)`` returns the Fabric of a new one-group job, with a model and an optimizer."""
    place = {
        "RANK": 0,
        "LOCAL_RANK": 0,
        "WORLD_SIZE": 1,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": free_port(),
    }
    for variable, value in (place | {"NUM_REPLICA_GROUPS": 1}).items():
        monkeypatch.setenv(variable, str(value))
    with ExitStack() as stack:

        def launch(**arguments):
            server = stack.enter_context(
                LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
            )
            manager = Manager(lighthouse_addr=server.address(), replica_id="replica_0", handle_sigterm=False)
            stack.callback(manager.shutdown)
            fabric = lightning.Fabric(accelerator="cpu", strategy=FaultTolerantStrategy(manager, **arguments))
            fabric.launch()
            model = torch.nn.Linear(4, 1)
            return fabric, *fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5))

        yield launch
    torch.distributed.destroy_process_group()


@pytest.mark.parametrize(
    "front_end", [lightning.Trainer, pytorch_lightning.Trainer, lightning.Fabric, lightning_fabric.Fabric]
)
def test_the_strategy_becomes_one_of_the_front_end_that_takes_it(front_end):
    stock = type(front_end(accelerator="cpu", strategy="ddp").strategy)
    strategy = FaultTolerantStrategy(process_group_backend="gloo")
    assert front_end(accelerator="cpu", strategy=strategy).strategy is strategy
    assert stock in type(strategy).__mro__ and strategy.process_group_backend == "gloo"


def test_a_subclass_is_not_converted():
    class Own(FaultTolerantStrategy):
        pass

    with pytest.raises(SettingsError, match=r"Own under lightning\.fabric.*derive it from"):
        lightning.Fabric(accelerator="cpu", strategy=Own())


def train(fabric, model, optimizer, loader, steps):
    for inputs, _ in loader:
        fabric.backward(model(inputs).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        if fabric.strategy.completed_steps == steps:
            break


def test_each_virtual_rank_reads_all_of_an_unsplit_loader(launch, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    fabric, model, optimizer = launch()
    loader = fabric.setup_dataloaders(DataLoader(range(3)), use_distributed_sampler=False)
    seen = []
    for step in loader.steps():
        for number in step:
            seen.append((number.item(), fabric.global_rank))
            fabric.backward(model(torch.ones(4)).sum())
        optimizer.step()
    fabric.strategy.end_training()
    assert seen == [(number, rank) for number in range(3) for rank in range(2)]


def test_load_resumes_at_the_saved_batch(launch, tmp_path):
    weights = []
    for resumes in (False, True):
        fabric, model, optimizer = launch()
        loader = fabric.setup_dataloaders(DataLoader(POINTS, 4, shuffle=True))
        state = {"model": model, "optimizer": optimizer}
        if resumes:
            assert fabric.load(tmp_path / "saved.ckpt", state) == {"note": 7}
        else:
            train(fabric, model, optimizer, loader, 2)
            fabric.save(tmp_path / "saved.ckpt", state | {"note": 7})
        train(fabric, model, optimizer, loader, 4)
        fabric.strategy.end_training()
        weights.append(model.state_dict())
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_a_restart_loads_the_runs_own_checkpoint_in_place_of_the_named_one(launch, tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHFT_PLUS_OWN_SAVES", str(tmp_path / "own"))
    loaded = []
    for start in range(3):
        fabric, model, optimizer = launch()
        loader = fabric.setup_dataloaders(DataLoader(POINTS, 4, shuffle=True))
        state = {"model": model, "optimizer": optimizer}
        if start:
            loaded.append(fabric.load(tmp_path / "0.ckpt", state))
        train(fabric, model, optimizer, loader, 2 * start + 2)
        fabric.save(tmp_path / f"{start}.ckpt", state | {"start": start})
        fabric.save(tmp_path / "without the counter.ckpt", state)
        fabric.strategy.end_training()
    assert loaded == [{"start": 0}, {"start": 1}]


def test_fabric_refuses(launch, tmp_path):
    fabric, model, optimizer = launch(accumulate=2)
    with pytest.raises(SettingsError, match="IterableDataset as Fabric's training data"):
        fabric.setup_dataloaders(DataLoader(Stream(0, 1), 4))
    torch.save({"optimizer": optimizer.state_dict()}, tmp_path / "stock.ckpt")
    with pytest.raises(SettingsError, match="has no data position"):
        fabric.load(tmp_path / "stock.ckpt", {"optimizer": optimizer})
    with pytest.raises(SettingsError, match="no_backward_sync"):
        train(fabric, model, optimizer, fabric.setup_dataloaders(DataLoader(POINTS, 4)), 1)
