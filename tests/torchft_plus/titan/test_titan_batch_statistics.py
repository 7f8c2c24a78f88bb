"""Sums and maxima over the whole batch. tests/e2e/titan_matrix also covers a joiner's replay of them."""

from __future__ import annotations

import copy
import importlib
import json
from contextlib import closing
from functools import partialmethod
from itertools import pairwise
from unittest.mock import Mock

import pytest
import torch
from support.ports import free_port
from support.rank_processes import Rank, run_ranks, wait_ended

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.training.batch_statistics import BatchStatistics

KIMI = """
run = "family_recipes:kimi"
training.steps = {steps}
[fault_tolerance]
enable = true
group_size = {groups}
timeout_ms = 120000
digest_every = 1
"""


class Layer(torch.nn.Module):
    """Two experts, and an attention of which this rank has two heads."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("tokens_per_expert", torch.zeros(2))
        self.register_buffer("expert_bias", torch.zeros(2))
        self.n_heads = 4
        self.inner = torch.nn.Module()
        self.inner.max_attention_logits_H = []
        self.statistics = BatchStatistics([self], torch.device("cpu"), tensor_parallel_degree=2)

    def forward(self, *values: float) -> None:
        self.tokens_per_expert += torch.tensor(values)
        self.inner.max_attention_logits_H.append(torch.tensor(values))

    def results(self) -> tuple[list[float], list[float]]:
        """Return what torchtitan's hooks would read."""
        return self.tokens_per_expert.tolist(), torch.stack(self.inner.max_attention_logits_H).amax(
            0
        ).tolist()

    def commit(self, *values: float) -> None:
        """Take the step of a lone group, up to its update."""
        self.statistics.begin(None, 1.0)
        self(*values)
        self.statistics.post(Mock(spec=["spec"], **{"spec.world_size": 1}))
        self.statistics.write_back(1.0)


def _refused_and_then_posted_twice(rank: Rank) -> tuple[list[float], list[float]]:
    communicator, layer = rank.communicator(), Layer()
    statistics = layer.statistics
    statistics.begin(communicator, 1.0)
    layer(1000.0, 1000.0)
    statistics.discard()
    statistics.begin(communicator, 1.0)
    layer((1.0, 10.0, torch.nan)[rank.rank], 0.0)
    statistics.begin(communicator, (0.5, 7.0, 0.0)[rank.rank])
    posted = statistics.post(communicator)
    assert statistics.post(communicator) is posted
    wait_ended(posted.operations)
    layer(0.0, (3.0, 2.0, 100.0)[rank.rank])
    statistics.retry()
    wait_ended(statistics.post(communicator).operations)
    statistics.write_back(7.5)
    return layer.results()


@pytest.mark.titan
@pytest.mark.torchtitan("0.4", "0.5")
def test_the_results_are_the_plain_sum_and_maximum_of_what_contributors_hold_at_the_last_post() -> None:
    assert run_ranks(_refused_and_then_posted_twice, 3) == [([11, 5], [10, 3])] * 3


@pytest.mark.titan
@pytest.mark.torchtitan("0.4", "0.5")
def test_the_statistics_of_a_skipped_update_reach_the_next_one_also_on_a_joiner() -> None:
    donor, joiner, manager = Layer(), Layer(), Mock()
    for layer in (donor, joiner):
        layer.statistics.join(manager, torch.optim.SGD([torch.zeros(1)]))
    donor.commit(5.0, 1.0)
    donor.statistics.step_ended()
    of_donor, of_joiner = (call.args for call in manager.state.register_values.call_args_list)
    of_joiner[2](json.loads(json.dumps(of_donor[1]())))
    for layer in (donor, joiner):
        layer.commit(2.0, 3.0)
        assert layer.results() == ([7, 4], [5, 3])
        layer.statistics.update_begins()
        layer.statistics.step_ended()
        layer.commit(1.0, 1.0)
        assert layer.results() == ([1, 1], [1, 1])


def assert_clipped_alike(ours: dict[str, torch.Tensor], stock: dict[str, torch.Tensor]) -> None:
    """A wrong maximum changes a head's weights by percents, and a wrong count moves a bias by 1e-3."""
    assert ours.keys() == stock.keys()
    for name, expected in stock.items():
        difference = (ours[name] - expected).abs().mean() / expected.abs().mean()
        assert difference < 1e-3, name


@pytest.mark.titan
@pytest.mark.torchtitan("0.4", "0.5")
def test_qk_clipping_follows_the_stock_job_through_audits_validation_a_refusal_and_a_skip(job, monkeypatch):
    from in_process import CONSTANT, STOCK, refuse

    def state_of(group) -> dict[str, torch.Tensor]:
        state = group.engine.model_parts[0].state_dict()
        return {name: getattr(value, "to_local", value.detach)() for name, value in state.items()}

    def add_validation(made) -> None:
        validator = importlib.import_module("torchtitan.components.validator").Validator
        made.validator = validator.Config(freq=2, steps=1, dataloader=copy.deepcopy(made.dataloader))

    monkeypatch.setenv("FAMILY_FOLDER", "assets")
    monkeypatch.setenv("KIMI_SKIPPED_STEP", "3")
    recipe = "--module family_recipes --config kimi --dump_folder=dump"
    dims = importlib.import_module("torchtitan.distributed").ParallelismContext
    # By itself, the stock job cannot clip on one rank.
    with replaced(dims, get_mesh=partialmethod(dims.get_optional_mesh, include_singleton_axes=True)):
        stock = job.build(5, recipe, STOCK)
    keys = [
        layer.attention.inner_attention.wkv_b.weight for layer in stock.engine.model_parts[0].layers.values()
    ]
    sizes = []
    stock.after_attempt = lambda: sizes.append(float(sum(key.detach().to_local().norm() for key in keys)))
    stock.train()
    clipped = [after < 0.999 * before for before, after in pairwise(sizes)]
    assert clipped == [True, False, True, True]
    audits = "--fault_tolerance.audit_every=1"
    group = job.train(5, recipe, CONSTANT, audits, change=add_validation, faults={2: refuse})
    assert len(group.batches) > len(stock.batches) + 4 and not group.reservations()
    assert_clipped_alike(state_of(group), state_of(stock))


@pytest.mark.titan
@pytest.mark.torchtitan("0.4", "0.5")
@pytest.mark.long
@pytest.mark.timeout(900)
def test_qk_clipping_in_sharded_groups_gives_the_stock_jobs_weights_through_a_kill(tmp_path):
    from titan_runs import Runs

    def start(name: str, ranks: int, *arguments: str, **more):
        more |= {"FAMILY": "kimi", "FAMILY_FOLDER": str(tmp_path), "TITAN_SAVE": "1"}
        more |= {"WORLD_SIZE": str(ranks), "MASTER_PORT": str(free_port())}
        return [runs.start(f"{name}_{at}", 6, *arguments, RANK=str(at), **more) for at in range(ranks)]

    with closing(Runs(tmp_path)) as runs:
        runs.text = KIMI
        stock = start(
            "stock", 4, "--fault_tolerance.enable=false", "--parallelism.data_parallel_replicate_degree=2"
        )
        assert [one.wait(600) for one in stock] == [0] * 4, runs.tails()
        runs.start_lighthouse(expected=2)
        survivor = start("survivor", 2, groups=2, TITAN_MARK_STEP="4")
        deadly = {
            "TITAN_DIE_IN_STEP": "4",
            "TITAN_DIE_AFTER": json.dumps([str(tmp_path / "survivor_0.mark")]),
        }
        victim = start("victim", 2, groups=2, REPLICA_ID="replica_1", **deadly)
        assert [one.wait(600) for one in survivor] == [0, 0], runs.tails()
        assert all(one.wait(60) for one in victim) and runs.events("replica_0", "top_up")
        assert [event["contributors"] for event in runs.events("replica_0", "commit")] == [2, 2, 2, 1, 1, 1]
    for rank in range(2):
        assert_clipped_alike(*(torch.load(tmp_path / f"{name}_{rank}.pt") for name in ("survivor", "stock")))
