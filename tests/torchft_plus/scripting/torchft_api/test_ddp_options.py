"""The wrapper takes the arguments of torch's class, as LightningCLI passes them."""

import inspect

import pytest
from torch import nn

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel, Manager, SettingsError


@pytest.fixture(scope="module")
def manager():
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        own = Manager(lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False)
        yield own
        own.shutdown()


def test_all_defaults_of_torch_are_accepted(manager):
    known = inspect.signature(nn.parallel.DistributedDataParallel).parameters
    defaults = {name: one.default for name, one in known.items() if name != "module"}
    model = nn.Linear(2, 2)
    assert DistributedDataParallel(manager, model, **defaults | {"batched_grad_copy": True}).module is model


@pytest.mark.parametrize("name", ["process_group", "device_mesh", "mixed_precision"])
def test_a_value_that_cannot_be_honoured_is_refused_by_name(manager, name):
    with pytest.raises(SettingsError, match=f"supports only {name}=None"):
        DistributedDataParallel(manager, nn.Linear(2, 2), **{name: object()})


def test_a_name_that_torch_does_not_know_is_refused(manager):
    with pytest.raises(TypeError, match="no argument 'find_unused'"):
        DistributedDataParallel(manager, nn.Linear(2, 2), find_unused=True)
