"""A launch's record has TorchTitan's complete config, in a form that is equal in all groups and at any size."""

import dataclasses
import functools
from types import SimpleNamespace

import pytest
import torch
from in_process import ELASTIC

from torchft_plus.titan.resolved import plain_config
from torchft_plus.titan.training import session

pytestmark = pytest.mark.titan


@dataclasses.dataclass
class Part:
    value: object


def test_objects_are_named_and_layers_are_merged():
    layers = [Part(Part(index == 5)) for index in range(6)]
    values = {
        "layers": layers,
        "init": functools.partial(sum, start=2),
        "type": torch.int8,
        "client": object(),
    }
    assert plain_config(Part(values), SimpleNamespace()) == {
        "value.layers.length": 6,
        "value.layers.*.class": "Part",
        "value.layers.*.value.class": "Part",
        "value.layers.*.value.value": [*[False] * 5, True],
        "value.init": "sum",
        "value.init.start": 2,
        "value.type": "torch.int8",
        "value.client": "object",
    }


@pytest.mark.torchtitan("0.4", "0.5")
def test_only_the_users_change_shows_between_two_groups(job, monkeypatch):
    configs = []
    monkeypatch.setattr(session, "launch_id", lambda: "a1")
    monkeypatch.setattr(session, "plain_config", lambda *given: configs.append(plain_config(*given)))
    for groups, replica, flag in ((2, 0, "--optim.max_norm=1"), (4, 3, "--optim.max_norm=2")):
        tokens = "--training.num_tokens_per_train_step=1024"
        job.build(2, ELASTIC, tokens, flag, groups=groups, replica=replica).close()
    first, second = configs
    assert len(first) > 100 and {key for key in first | second if first[key] != second[key]} == {
        "optim.max_norm"
    }
