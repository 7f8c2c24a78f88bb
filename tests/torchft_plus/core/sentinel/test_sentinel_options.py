"""Options of optimizers: compared in every step, but rarely serialised."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from torch.optim import Adam, Optimizer

from torchft_plus.core.sentinel.options import OptionsDigest, option_values, options_digest


def optimizer() -> Optimizer:
    one, two = (torch.nn.Parameter(torch.zeros(2)) for _ in range(2))
    return Adam([{"params": [one]}, {"params": [two], "lr": 0.5, "tags": [[1, 2]]}], lr=0.1)


def swap(optim: Optimizer) -> None:
    first, second = optim.param_groups
    first["lr"], second["lr"] = second["lr"], first["lr"]


def rename(optim: Optimizer) -> None:
    group = optim.param_groups[0]
    group["weight_decays"] = group.pop("weight_decay")


CHANGES: dict[str, Callable[[Optimizer], object]] = {
    "lr": lambda optim: optim.param_groups[1].update(lr=0.25),
    "the last bit": lambda optim: optim.param_groups[0].update(lr=0.1 + 2**-56),
    "the sign of zero": lambda optim: optim.param_groups[0].update(weight_decay=-0.0),
    "a number's type": lambda optim: optim.param_groups[0].update(weight_decay=0.0),
    "within a list": lambda optim: optim.param_groups[1]["tags"][0].append(3),
    "a tuple": lambda optim: optim.param_groups[0].update(betas=(0.9, 0.99)),
    "a group": lambda optim: optim.add_param_group({"params": [torch.nn.Parameter(torch.zeros(1))]}),
    "values of two groups": swap,
    "a name": rename,
}


@pytest.mark.parametrize("what", CHANGES)
def test_a_changed_option_changes_the_digest(what: str) -> None:
    optim, digest = optimizer(), OptionsDigest()
    named = [("optimizer", optim)]
    before = digest.of(named)
    assert before == digest.of(named) == options_digest(option_values(named))
    CHANGES[what](optim)
    after = digest.of(named)
    assert after == options_digest(option_values(named)) != before


def test_equal_options_have_one_digest_on_all_replicas() -> None:
    optim = optimizer()
    assert OptionsDigest().of([("a", optim)]) == OptionsDigest().of([("a", copy.deepcopy(optim))])
    assert OptionsDigest().of([("a", optim)]) != OptionsDigest().of([("b", optim)])


def test_a_change_to_a_list_within_a_tuple_is_detected() -> None:
    optim, digest = optimizer(), OptionsDigest()
    optim.param_groups[0]["tags"] = ([1],)
    before = digest.of([("a", optim)])
    optim.param_groups[0]["tags"][0].append(2)
    assert digest.of([("a", optim)]) != before
