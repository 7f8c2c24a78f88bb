"""The digests by which a group is verified are those of the boundary, and name what differs."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lighthouse.common.messages import Head
from torchft_plus.core.sentinel.whole_digest import WholeDigest
from torchft_plus.core.state.model.registry import StateRegistry

HEAD = Head(3, 1)


class Rank:
    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=0.9)
        self.model(torch.randn(3, 4)).square().sum().backward()
        self.optimizer.step()
        self.values, self.state = {"count": 1}, StateRegistry()
        self.state.register_module("model", self.model)
        self.state.register_optimizer("optimizer", self.optimizer)
        self.state.register_values("counter", lambda: self.values, self.values.update)
        self.whole = WholeDigest(self.state)

    def digests(self, limit: int = 100) -> dict[str, int]:
        self.whole.step_begins(HEAD)
        return self.whole.digests(HEAD, limit)


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda one: one.model[0].bias.data.add_(1), "model/0.bias"),
        (lambda one: one.model[1].running_var.add_(1), "model/1.running_var"),
        (
            lambda one: one.optimizer.state[one.model[0].weight]["momentum_buffer"].neg_(),
            "optimizer/0/momentum_buffer",
        ),
        (lambda one: one.optimizer.param_groups[0].update(lr=0.2), "optimizer group 0 lr"),
        (lambda one: one.values.update(count=2), "plain values of counter"),
    ],
)
def test_a_difference_is_named_and_is_detected_even_with_few_digests(change, name: str) -> None:
    ours, theirs = Rank(), Rank()
    change(ours)
    assert [key for key, _ in ours.digests().items() - theirs.digests().items()] == [name]
    assert len(ours.digests(2)) == 2 and ours.digests(2) != theirs.digests(2)


def test_changes_within_a_step_before_its_update_do_not_affect_the_digests() -> None:
    ours, theirs = Rank(), Rank()
    ours.state.movement.within_step.add("model/0.weight")
    ours.whole.step_begins(HEAD)
    ours.model(torch.randn(3, 4))
    ours.model[0].weight.data.add_(1)
    ours.values["count"] = 2
    assert ours.digests() == theirs.digests()
    assert ours.whole.digests(Head(4, 1), 100) == {}
