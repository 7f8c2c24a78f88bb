"""One group that computes for three virtual ranks trains and logs what Lightning's DDP does with three ranks."""

import json
from unittest import mock

import lightning_recipes as recipes
import pytest
import torch
from forked_groups import run
from support.ports import free_port
from torch.utils.data import DataLoader

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import GracefulExit, Manager, SettingsError
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.integrations.common.public_sizes import SIZES, PublicSizes
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.pl.loaders import VirtualLoaders

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("lightning_data")]
IN_CI = ["weighted", "stream", "wrapped_stream_that_advances", "patched_by_rank"]
OTHERS = [name for name in recipes.RECIPES if name not in IN_CI]


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    """``stock(name)`` returns the result of a recipe under DDP."""
    results = {}

    def result(name):
        if name not in results:
            folder, names = tmp_path_factory.mktemp("stock"), IN_CI if name in IN_CI else [name]
            run(folder, "lightning_recipes.py", "lightning", 1, 3, stock=True, names=names)
            results.update(torch.load(folder / "results.pt"))
        return results[name]

    return result


@pytest.fixture
def train(monkeypatch):
    """``train(name, ...)`` runs a recipe in this process, as the only running one of ``groups`` groups."""
    place = {"RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1"}
    for variable, value in (place | {"PL_GLOBAL_SEED": 0, "PL_SEED_WORKERS": 0}).items():
        monkeypatch.setenv(variable, str(value))

    def train(name, groups=3, batch=None, **options):
        monkeypatch.setenv("NUM_REPLICA_GROUPS", str(groups))
        monkeypatch.setenv("MASTER_PORT", str(free_port()))
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
            manager = Manager(
                lighthouse_addr=lighthouse.address(), replica_id="replica_0", handle_sigterm=False
            )
            try:
                return recipes.train(name, FaultTolerantStrategy(manager, batch=batch), **options)
            finally:
                manager.shutdown()
                if torch.distributed.is_initialized():
                    torch.distributed.destroy_process_group()

    return train


def assert_same_weights(trainer, expected):
    torch.testing.assert_close(recipes.result_of(trainer)["weights"], expected["weights"], rtol=0, atol=1e-5)


@pytest.mark.e2e
@pytest.mark.parametrize("name", IN_CI + OTHERS)
@pytest.mark.variants(ci=len(IN_CI), long=4)
def test_weights_and_logged_values_are_those_of_ddp(stock, train, name, request):
    if name.startswith("patched"):
        request.getfixturevalue("as_patched")
    trainer = train(name)
    assert_same_weights(trainer, stock(name))
    assert trainer.logger.rows == [pytest.approx(row, rel=1e-4) for row in stock(name)["rows"]]


def saving_at(step, folder):
    saver = recipes.lightning.pytorch.callbacks.ModelCheckpoint(folder, "saved", every_n_train_steps=step)
    return {"enable_checkpointing": True, "callbacks": [saver], "max_steps": step}


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("name", "step"),
    [
        ("weighted", 3),
        pytest.param("stream", 3, marks=pytest.mark.long),
        pytest.param("stateful_stream", 4, marks=pytest.mark.long),
    ],
)
def test_a_resume_with_another_number_of_groups_continues_the_same_run(stock, train, name, step, tmp_path):
    train(name, **saving_at(step, tmp_path))
    assert_same_weights(train(name, groups=2, checkpoint=tmp_path / "saved.ckpt"), stock(name))


@pytest.mark.long
def test_an_elastic_run_without_a_failure_reads_what_a_constant_one_does(train):
    expected = recipes.result_of(train("weighted", groups=1))
    assert_same_weights(train("weighted", groups=1, batch="elastic"), expected)


@pytest.mark.long
@pytest.mark.parametrize("batch", ["elastic", None])
def test_a_checkpoint_with_the_position_of_an_epoch_loader_keeps_its_order(train, tmp_path, batch):
    """That loader seeds the sampler's generator in each epoch, so its order is not Lightning's."""
    options = {"groups": 1, "use_distributed_sampler": False}
    with mock.patch.object(VirtualLoaders, "function", return_value=None):
        whole = train("weighted", batch="elastic", **options)
        train("weighted", batch="elastic", **options, **saving_at(8, tmp_path))
    resumed = train("weighted", batch=batch, checkpoint=tmp_path / "saved.ckpt", **options)
    assert_same_weights(resumed, recipes.result_of(whole))


@pytest.mark.long
def test_a_stored_elastic_run_keeps_the_loader_that_was_built_for_one_group(train, tmp_path):
    name = "batch_size_by_world_size"
    options = {"groups": 2, "batch": "elastic", "accumulate_grad_batches": 1}
    with (
        mock.patch.object(VirtualLoaders, "function", return_value=None),
        mock.patch("torchft_plus.integrations.pl.loaders.home_rank", return_value=(0, 1)),
    ):
        whole = train(name, **options)
        train(name, **options, **saving_at(3, tmp_path))
    assert_same_weights(train(name, checkpoint=tmp_path / "saved.ckpt", **options), recipes.result_of(whole))


@pytest.mark.long
def test_wait_reads_a_stream_as_constant_does(train):
    expected = recipes.result_of(train("stream", groups=1))
    assert_same_weights(train("stream", groups=1, batch="wait"), expected)


def test_a_stream_that_is_not_split_by_rank_is_refused(train, monkeypatch):
    unsplit = recipes.Module, lambda _: DataLoader(recipes.Stream(0, 1), 4), {}
    monkeypatch.setitem(recipes.RECIPES, "unsplit", unsplit)
    with pytest.raises(SettingsError, match=r"split it there by trainer\.global_rank"):
        train("unsplit")


@pytest.mark.parametrize("name", ["patched_unsplit", "shuffled", "patched_unsplit_stream"])
def test_an_unsplit_loader_has_a_reservation_because_it_may_have_been_split_before(train, as_patched, name):
    train(name, use_distributed_sampler=False, max_steps=3)
    assert as_patched == ["same_data"]


def test_a_checkpoint_of_a_run_that_has_split_such_a_loader_keeps_the_split(
    train, tmp_path, request, monkeypatch
):
    options = {"use_distributed_sampler": False, "max_epochs": 2}
    whole = train("shuffled", **options)
    train("shuffled", **options, **saving_at(2, tmp_path))
    request.getfixturevalue("as_patched")
    raised = []
    monkeypatch.setattr(JobEvents, "warn", lambda _, text, found=None: found and raised.append(found))
    assert_same_weights(
        train("shuffled", checkpoint=tmp_path / "saved.ckpt", **options), recipes.result_of(whole)
    )
    [reservation] = raised
    assert (reservation.code, reservation.certainty) == ("other_order", "known")
    # The 53 samples are 14 batches, or 5 for each of three ranks, and a step has two.
    assert reservation.text.endswith("takes 3 steps instead of the stock job's 7")


@pytest.fixture
def unchanged_script(monkeypatch):
    """Returns a function after which sizes are shown as under ``--patch-trainers``. Differences keep their effect."""

    def begin():
        for name, value in (vars(PublicSizes()) | {"is_enabled": True}).items():
            monkeypatch.setattr(SIZES, name, value)

    return begin


@pytest.mark.policy("other_order")
def test_a_run_that_would_keep_such_a_split_stops_before_its_first_step(
    train, tmp_path, unchanged_script, caplog
):
    train("shuffled", use_distributed_sampler=False, **saving_at(2, tmp_path))
    unchanged_script()
    batch_ends = []
    counter = recipes.lightning.pytorch.callbacks.LambdaCallback(
        on_train_batch_end=lambda trainer, *_: batch_ends.append(trainer.global_step)
    )
    with pytest.raises(GracefulExit) as stop:
        train(
            "shuffled", use_distributed_sampler=False, checkpoint=tmp_path / "saved.ckpt", callbacks=[counter]
        )
    assert (stop.value.code, batch_ends) == (2, []) and "keeps that split" in caplog.text


class ScaledRate(recipes.Module):
    def setup(self, stage):
        self.rate = 0.1 * self.trainer.world_size


@pytest.mark.policy("other_world_size")
def test_a_resume_is_refused_if_the_script_has_computed_with_another_size(
    train, tmp_path, monkeypatch, unchanged_script
):
    monkeypatch.setitem(recipes.RECIPES, "scaled", (ScaledRate, recipes.shuffled, {}))
    train("scaled", **saving_at(2, tmp_path))
    unchanged_script()
    with pytest.raises(SettingsError, match=r'virtual_groups to 3\..*add "other_world_size"'):
        train("scaled", groups=2, checkpoint=tmp_path / "saved.ckpt")


def test_a_size_that_a_checkpoint_contradicts_is_known_to_be_wrong():
    sizes = PublicSizes()
    sizes.is_enabled = True
    sizes._groups = 2
    raised = []
    rate = 0.1 * sizes.size(1)
    sizes.training_begins(3, lambda _, found: raised.append(found))
    [reservation] = raised
    assert (rate, reservation.code, reservation.certainty) == (0.2, "other_world_size", "known")
    assert reservation.text.endswith("of 2 groups instead of 3")


def ranks_seen(train, monkeypatch, look, **options):
    """Return the results of ``look(module)`` in each ``training_step`` of three steps."""
    seen = []

    class Looking(recipes.Module):
        def training_step(self, batch, batch_idx):
            seen.append(look(self))
            return super().training_step(batch, batch_idx)

    monkeypatch.setitem(recipes.RECIPES, "looking", (Looking, recipes.shuffled, {}))
    train("looking", accumulate_grad_batches=1, max_steps=3, **options)
    return seen


def test_code_for_rank_zero_runs_in_every_group(train, monkeypatch, as_patched):
    def look(module):
        rank = module.global_rank
        tests = [rank == 0, not rank, module.global_rank in (-1, 0), module.trainer.is_global_zero]
        return all(tests), f"{module.global_rank}"

    assert ranks_seen(train, monkeypatch, look) == [(True, "0"), (True, "1"), (True, "2")] * 3
    assert as_patched == []


def test_a_ported_script_keeps_the_rank_within_its_group(train, monkeypatch):
    assert ranks_seen(train, monkeypatch, lambda module: module.global_rank) == [0] * 9


def gathered():
    torch.distributed.all_gather(parts := [torch.zeros(1)], torch.ones(1))
    return parts


def test_the_rank_still_indexes_a_gather(train, monkeypatch, as_patched):
    assert ranks_seen(train, monkeypatch, lambda module: gathered()[module.global_rank].item()) == [1] * 9
    assert as_patched == ["split_by_group_rank"]


def test_a_gather_leaves_the_ranks_that_were_read_before_it(train, monkeypatch, as_patched):
    assert ranks_seen(train, monkeypatch, lambda module: (module.global_rank, gathered())[0]) == [0, 1, 2] * 3
    assert as_patched == []


def test_the_error_of_an_index_names_the_cause(train, monkeypatch, as_patched):
    def look(module):
        rank = module.global_rank
        return gathered()[rank]

    with pytest.raises(IndexError, match=r"look\(\) .* has read the rank 1.*get_rank\(\)"):
        ranks_seen(train, monkeypatch, look)


def test_a_broadcast_after_a_virtual_rank_is_a_reservation(train, monkeypatch, as_patched):
    def look(module):
        torch.distributed.broadcast(torch.tensor(module.global_rank), 0)

    ranks_seen(train, monkeypatch, look)
    assert as_patched == ["split_by_group_rank"]


@pytest.mark.parametrize(("step", "error"), [(1, SettingsError), (4, (RuntimeError, ValueError))])
def test_the_error_of_a_gather_with_the_jobs_size_names_the_cause(train, as_patched, step, error):
    class Gathering(recipes.lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == step:
                torch.distributed.all_gather(
                    [torch.zeros(1) for _ in range(trainer.world_size)], torch.ones(1)
                )

    with pytest.raises(error, match=r"--patch-trainers.*get_world_size\(\)"):
        train("shuffled", callbacks=[Gathering()])


@pytest.mark.long
def test_a_ported_scripts_map_style_loader_that_is_not_split_by_rank_is_split_with_a_warning(train, caplog):
    trainer = train("shuffled", use_distributed_sampler=False)
    assert "split as by DistributedSampler" in caplog.text
    assert trainer.num_training_batches == 5


class Weighing(recipes.Module):
    def training_step(self, batch, batch_idx):
        self.trainer.strategy.manager.set_weight(len(batch[0]))
        return super().training_step(batch, batch_idx)


def test_a_script_that_sets_its_groups_weight_waits_unless_it_has_chosen_a_mode(train, monkeypatch, caplog):
    monkeypatch.setitem(recipes.RECIPES, "weighing", (Weighing, recipes.shuffled, {}))
    with pytest.raises(UnsupportedLoopError, match=r'set_weight.*pass batch="wait" to the strategy'):
        train("weighing", batch="constant")
    assert train("weighing", groups=1, max_steps=2).global_step == 2
    assert 'set_weight(), so this run uses batch="wait"' in caplog.text


class Clearing(recipes.Module):
    def training_step(self, batch, batch_idx):
        self.zero_grad(set_to_none=bool(batch_idx % 2))
        return super().training_step(batch, batch_idx)


def test_zero_grad_in_training_step_drops_no_gradients_of_other_virtual_ranks(train, monkeypatch):
    monkeypatch.setitem(recipes.RECIPES, "clearing", (Clearing, recipes.shuffled, {}))
    options = {"accumulate_grad_batches": 1, "max_steps": 2}
    expected = recipes.result_of(train("shuffled", **options))
    assert_same_weights(train("clearing", **options), expected)


class Drawing(recipes.Module):
    def training_step(self, dataloader_iter):
        batch, index, _ = next(dataloader_iter)
        return (self.net(batch[0].repeat(2, 1)) - batch[1].repeat(2, 1)).square().mean() * (1 + index)

    def on_train_batch_end(self, *_):
        pass


@pytest.mark.long
def test_a_training_step_that_draws_its_batches_can_wait(train, monkeypatch):
    monkeypatch.setitem(recipes.RECIPES, "drawing", (Drawing, recipes.shuffled, {}))
    assert train("drawing", groups=1, batch="wait").global_step == 21


class Manual(recipes.Module):
    def __init__(self, make_loader):
        super().__init__(make_loader)
        self.automatic_optimization = False

    def training_step(self, batch):
        self.net(batch[0]).sum().backward()


class TwoBackwards(Manual):
    def training_step(self, batch):
        for _ in range(2):
            self.optimizers().zero_grad()
            self.manual_backward(self.net(batch[0]).mean())
            self.optimizers().step()

    def on_train_batch_end(self, *_):
        pass


def test_manual_optimization_announces_no_steps_since_a_batch_may_have_several(train, monkeypatch, tmp_path):
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    monkeypatch.setitem(recipes.RECIPES, "manual", (TwoBackwards, recipes.shuffled, {}))
    options = {"gradient_clip_val": None, "accumulate_grad_batches": 1}
    trainer = train("manual", groups=1, max_epochs=1, limit_train_batches=4, **options)
    events = [json.loads(line) for line in (tmp_path / "replica_0.0.jsonl").read_text().splitlines()]
    assert max(one["step"] for one in events if one["kind"] == "commit") > trainer.estimated_stepping_batches
    assert [one["steps"] for one in events if one["kind"] == "schedule"] == [None]


@pytest.mark.parametrize(
    ("batch", "message"),
    [
        ("constant", "automatic_optimization=False"),
        ("elastic", 'Use batch="wait"'),
        (None, "manual_backward"),
    ],
)
def test_manual_optimization_refuses(train, monkeypatch, batch, message):
    monkeypatch.setitem(recipes.RECIPES, "manual", (Manual, recipes.shuffled, {}))
    with pytest.raises(SettingsError, match=message):
        train("manual", groups=1, batch=batch, gradient_clip_val=None, accumulate_grad_batches=1)
