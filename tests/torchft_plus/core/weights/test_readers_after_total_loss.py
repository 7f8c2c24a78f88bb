"""Readers follow the learners back to the checkpoint, or the start, from which they resume."""

import pytest
import torch

from lighthouse.common.messages import Head
from lighthouse.core.weights import Held, Learner, WeightsDirectory, position
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo, WeightReader, prepare

WAIT_S = 30


@pytest.mark.parametrize("saved_step", [None, 2])
def test_a_reader_gets_the_resumed_step_before_the_learners_commit_another(tmp_path, saved_step):
    def learn(steps):
        """Like an on-policy learner, wait in each step until the reader has that step's weights."""
        manager = Manager(ProcessGroupGloo(), lighthouse_addr=address, replica_id="a", rank=0, world_size=1)
        try:
            torch.manual_seed(0)
            policy = torch.nn.Linear(2, 1)
            model, optimizer = prepare(manager, policy, torch.optim.SGD(policy.parameters(), 0.1))
            manager.load_checkpoint(tmp_path)
            manager.publish("policy", policy)
            for step in manager.steps(steps, reseed=False):
                taken.append(reader.update(WAIT_S))
                assert taken[-1].head == manager.last_commit() and torch.equal(actor.weight, policy.weight)
                model(torch.ones(2)).sum().backward()
                optimizer.step()
                optimizer.zero_grad()
                if step + 1 == saved_step:
                    manager.save_checkpoint(tmp_path)
        finally:
            manager.shutdown()

    actor, taken = torch.nn.Linear(2, 1), []
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        address = lighthouse.address()
        with WeightReader("policy", actor, lighthouse_addr=address) as reader:
            learn(5)
            learn(4)
    assert [version.step for version in taken] == [*range(5), *range(saved_step or 0, 4)]


def test_a_group_that_joins_later_does_not_make_a_version_new_again():
    directory, topic = WeightsDirectory(), ("job", "policy")
    held = {name: Held(Head(7, 1), "digest", 0, first) for name, first in (("a", 1), ("b", 2))}
    for name, part in held.items():
        directory.note_learner(topic, Learner(name, 0, 1, f"{name}:1", (part,), 0))
    assert directory.newest(topic, after=position(held["a"])) is None
