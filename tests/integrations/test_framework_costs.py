"""Counts the work of a step, of a failure and of an evaluation under the frameworks, beside their stock jobs."""

import statistics
from types import SimpleNamespace

import pytest
import torch
import transformers
from forked_groups import rows, run, weights

from torchft_plus.integrations.hf import short_steps
from torchft_plus.integrations.hf.trainer_evaluation import sharing_evaluations, split_samples
from torchft_plus.state import StateError, StateRegistry

MOST_CALLS = {"trainer": 1.03, "accelerate": 1.06, "lightning": 1.03}
"""Calls of Python and C functions on the training thread in a step, over the stock job's."""


@pytest.fixture
def even_shares(monkeypatch):
    """On a busy machine one group looks slow, and balancing would move its batches to the others."""
    monkeypatch.setenv("TORCHFT_PLUS_BALANCE", "false")


def both(folder, job, groups, ranks=1, **options):
    """Return the folders of the stock job and of ours."""
    run(folder / "stock", "costs_worker.py", job, 1, groups * ranks, stock=True, **options)
    run(folder / "ours", "costs_worker.py", job, groups, ranks, **options)
    return folder / "stock", folder / "ours"


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("job", MOST_CALLS)
@pytest.mark.variants(ci=0, long=1)
def test_a_step_makes_few_more_calls_than_the_stock_jobs(tmp_path, monkeypatch, job):
    """The state's digests are off, because their work differs from slice to slice."""
    monkeypatch.setenv("TORCHFT_PLUS_DIGEST_EVERY", "0")
    stock, ours = (statistics.median(rows(one, "calls")[0]["calls"]) for one in both(tmp_path, job, 2))
    assert ours / stock <= MOST_CALLS[job]


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("collects", [False, True], ids=["dispatched", "a model that collects"])
@pytest.mark.variants(ci=0, long=1)
def test_late_failures_repeat_little_work_and_change_nothing(tmp_path, even_shares, collects):
    """The first epoch ends after the first failure, mostly with a padded batch."""
    # An older transformers would carry a short last step over into the next epoch.
    shard_rows = 92 if short_steps._carries_gradients_over() else 91
    options = {
        "shards": 6,
        "rows": shard_rows,
        "kill": 20,
        "steps": 60,
        "held_out": 118,
        "collects": collects,
    }
    groups = 3
    stock, ours = both(tmp_path, "failures", groups, **options)
    for trained in weights(ours):
        torch.testing.assert_close(trained, weights(stock)[0], rtol=0, atol=1e-5)

    steps = rows(ours, "steps")
    of_batch = statistics.median(row["rows"] for row in steps) / 2
    assert any(row["life"] and row["groups"] == groups for row in steps)
    assert max(row["rows"] for row in steps) <= 50 * of_batch
    down = [row["trained"] for row in steps if row["groups"] == 2 and not row["life"]]
    assert statistics.median(down) == 3

    evaluations = [row for row in rows(ours, "evaluations") if row["group"] == "replica_0"]
    for own, theirs in zip(evaluations, rows(stock, "evaluations"), strict=True):
        assert own["loss"] == pytest.approx(theirs["loss"], rel=1e-5)
    first, *_, alone = evaluations
    assert (ours / "fault-replica_2.0-1").exists()
    if collects:
        assert alone["seen"] and all(row["seen"] == alone["seen"] for row in rows(ours, "evaluations"))
        return
    batches = [row["batches"] for row in rows(ours, "evaluations") if row["step"] == first["step"]]
    assert sum(batches) < 2 * alone["batches"], "a group repeats only the part of one that is very slow"


@pytest.mark.e2e
@pytest.mark.timeout(900)
@pytest.mark.parametrize("job", ["lightning_absence", "zero_absence"])
@pytest.mark.variants(ci=0, long=1)
def test_survivors_share_the_batches_of_an_absent_group(tmp_path, monkeypatch, even_shares, job):
    """Two of three groups compute twelve batches."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")
    stock, ours = both(tmp_path, job, 3)
    for trained in weights(ours):
        torch.testing.assert_close(trained, weights(stock)[0], rtol=0, atol=1e-5)
    steps = rows(ours, "steps")
    assert any(row["life"] and row["groups"] == 3 for row in steps)
    assert statistics.median(row["trained"] for row in steps if 5 <= row["step"] <= 8) == 6
    logged = [row["logged"] for row in steps if row["group"] == "replica_0"]
    assert logged == [pytest.approx(row["logged"], abs=1e-5) for row in rows(stock, "steps")]


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.policy("split_accumulation")
def test_survivors_do_not_share_an_accumulation_once_a_callback_has_added_a_hook(tmp_path, even_shares):
    stock, ours = both(tmp_path, "late_hook", 3)
    assert len(weights(ours)) == 2
    for trained in weights(ours):
        torch.testing.assert_close(trained, weights(stock)[0], rtol=0, atol=1e-6)
    assert sorted(row["trained"] for row in rows(ours, "steps") if row["step"] == 6) == [4, 8]


@pytest.mark.parametrize(("samples", "size", "parts"), [(119, 4, 3), (1000, 8, 4), (7, 4, 3), (3, 4, 2)])
def test_the_parts_of_an_evaluation_have_the_batches_of_the_whole(samples, size, parts):
    def batches(indices):
        return [indices[start : start + size] for start in range(0, len(indices), size)]

    found = [batches([at for piece in part for at in piece]) for part in split_samples(samples, size, parts)]
    assert sorted(batch for part in found for batch in part) == (
        batches([*range(samples)]) if samples >= size else []
    )
    assert all(len(part) <= samples / size / parts + 2 for part in found)


@pytest.mark.parametrize(
    ("metric", "is_shared"),
    [(None, True), ("loss", True), ("eval_loss", True), ("eval_my_loss", False), ("accuracy", False)],
)
def test_an_evaluation_is_shared_only_if_its_loss_picks_the_best_model(tmp_path, metric, is_shared):
    arguments = transformers.TrainingArguments(tmp_path, use_cpu=True, metric_for_best_model=metric)
    trainer = transformers.Trainer(torch.nn.Linear(2, 1), arguments)
    services = SimpleNamespace(
        peers=SimpleNamespace(sharing_groups=2), group=SimpleNamespace(exchange=lambda value: [value])
    )
    stock_loop = trainer.evaluation_loop
    with sharing_evaluations(trainer, services, 2, None):
        assert (trainer.evaluation_loop != stock_loop) == is_shared


class OwnLayer(torch.nn.Linear):
    def forward(self, x):
        return super().forward(x)


@pytest.mark.parametrize(
    ("kind", "requested", "is_shared"),
    [(OwnLayer, None, False), (OwnLayer, True, True), (torch.nn.Linear, False, False)],
)
def test_an_evaluation_of_own_code_is_shared_only_on_request(tmp_path, kind, requested, is_shared):
    trainer = transformers.Trainer(kind(2, 1), transformers.TrainingArguments(tmp_path, use_cpu=True))
    services = SimpleNamespace(
        peers=SimpleNamespace(sharing_groups=2), group=SimpleNamespace(exchange=lambda value: [value])
    )
    stock_loop = trainer.evaluation_loop
    with sharing_evaluations(trainer, services, 2, requested):
        assert (trainer.evaluation_loop != stock_loop) == is_shared


class Quantized(torch.nn.Linear):
    """Saves its scales as ``Linear4bit`` of bitsandbytes does. Installing that would slow down every import of peft."""

    def __init__(self, read):
        super().__init__(2, 2)
        self.weight.quant_state = SimpleNamespace(absmax=torch.ones(2), blocksize=64)
        self._note_read = lambda: read.append(1)

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.absmax"] = self.weight.quant_state.absmax.detach()
        self._note_read()

    _save_to_state_dict.__module__ = "bitsandbytes.nn.modules"


def test_the_scales_of_quantized_layers_are_read_only_when_they_have_changed():
    read = []
    model = torch.nn.Sequential(*(Quantized(read) for _ in range(3)))
    registry = StateRegistry()
    registry.register_module("model", model)

    def step():
        read.clear()
        registry.movement.boundary(applied=False)
        registry.movement.begin(catching_up=False, replayed=False)
        return len(read)

    assert [step() for _ in range(20)][-3:] == [0, 0, 0]
    model[1].weight.quant_state.absmax.add_(1)
    with pytest.raises(StateError, match="has an entry that changes"):
        step()
