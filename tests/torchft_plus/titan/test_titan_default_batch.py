"""With default settings a trainer gets the stock job's model, or the run stops before the difference is trained."""

import copy
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from in_process import (
    CONSTANT,
    ELASTIC,
    STOCK,
    TOKENS,
    WAIT,
    accepting,
    micro_batches,
    refuse,
    saved_steps,
    saving,
    stopped,
)

from torchft_plus.core.config import ConfigError
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.training.session import Session

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
NOT_FOLLOWED = "trainer_not_followed"
WHOLE_BATCH = "loss_needs_whole_batch"
TOGETHER = "--fault_tolerance.min_replica_size=2"


def stock_class():
    from torchtitan.trainer import Trainer

    return Trainer


def subclass(**members):
    """Return a block in which the recipe builds a user's trainer with these members."""
    return replaced(
        stock_class().Config, _owner=type("Own", (stock_class(),), {"__module__": __name__, **members})
    )


def keeping(batch, kept):
    labels = batch.labels.clone()
    labels[kept:] = -100
    return replace(batch, labels=labels, loss_token_counts=(labels >= 0).sum())


@pytest.fixture
def two_ranks(monkeypatch):
    """Make one stock rank read the batches of two in turn. ``kept`` has the labels that each of the two does not mask."""
    from torchtitan.components.data import GrainDataLoader

    build = GrainDataLoader.__init__
    read = GrainDataLoader.__iter__
    kept = [TOKENS, TOKENS]

    def building(loader, config, **named):
        build(loader, config, **named)
        loader.rank = named["dp_rank"]
        loader.parts = []
        if named["dp_world_size"] == 1:
            loader.parts = [config.build(**named | {"dp_world_size": 2, "dp_rank": rank}) for rank in (0, 1)]

    def reading(loader):
        if loader.parts:
            return (batch for pair in zip(*loader.parts, strict=False) for batch in pair)
        return (keeping(batch, kept[loader.rank]) for batch in read(loader))

    monkeypatch.setattr(GrainDataLoader, "__init__", building)
    monkeypatch.setattr(GrainDataLoader, "__iter__", reading)
    return kept


def two_groups(job, steps, *flags):
    return [job.build(steps, TOGETHER, *flags, groups=2, replica=index, joins=index) for index in range(2)]


def train_together(groups):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda group: group.train(), groups))


def assert_as_stock(groups, stock):
    for group in groups:
        assert (group.weights - stock.weights).abs().mean() < 1e-7
        for name in ("loss", "norm", "n_tokens_seen"):
            assert group.curve(name) == pytest.approx(stock.curve(name), rel=1e-5), name
        assert not group.reservations()


# --- weights -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("mode", "kept"),
    [(ELASTIC, 3), (WAIT, 0), ("", 3), (ELASTIC, 0)],
    ids=["elastic", "wait", "default", "no labels"],
)
def test_groups_with_masked_labels_are_weighted_like_the_stock_jobs_ranks(job, two_ranks, mode, kept):
    two_ranks[1] = kept
    stock = job.train(3, STOCK, micro_batches(4))
    assert_as_stock(train_together(two_groups(job, 3, mode, micro_batches(4))), stock)


@pytest.mark.slow
def test_gradients_that_are_not_normalized_are_summed_like_those_of_the_stock_jobs_ranks(job, two_ranks):
    """The engine stands in for the pipeline of torchtitan 0.2."""
    from torchtitan.training_engine import TrainingEngine

    class Summing(TrainingEngine):
        def forward_backward(self, **named):
            result = TrainingEngine.forward_backward(self, **named)
            for parameter in self.model_parts[0].parameters():
                parameter.grad.mul_(float(named["global_loss_token_counts"]))
            return result

    def built(session, port, stock=Session.built):
        port.normalizes_loss = False
        stock(session, port)

    two_ranks[1] = 5
    # With a train_step of its own, the logged loss is the one that travels with the scalars.
    members = {"train_step": lambda trainer, batches: stock_class().train_step(trainer, batches)}
    with subclass(engine_cls=Summing, **members), replaced(Session, built=built):
        stock = job.train(2, STOCK, micro_batches(4))
        groups = two_groups(job, 2, micro_batches(4))
    assert_as_stock(train_together(groups), stock)


# --- trainers ----------------------------------------------------------------------------------------------------------


def masking_step(trainer, batches):
    stock_class().train_step(trainer, (keeping(batch, 1 + int(batch.labels[0]) % 7) for batch in batches))


def dropping_step(trainer, batches):
    next(batches)
    stock_class().train_step(trainer, batches)


def halving_step(trainer, batches):
    def forward_backward(global_loss_token_counts, **named):
        return compute(global_loss_token_counts=2 * global_loss_token_counts, **named)

    compute = trainer.engine.forward_backward
    with replaced(trainer.engine, forward_backward=forward_backward):
        stock_class().train_step(trainer, batches)


def replacing_train(trainer):
    trainer.dataloader = copy.copy(trainer.dataloader)
    stock_class().train(trainer)


def replacing_init(trainer, config):
    stock_class().__init__(trainer, config)
    trainer.dataloader = copy.copy(trainer.dataloader)


@pytest.mark.policy("trainer_not_followed")
@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("members", "flags", "cause"),
    [
        ({"train_step": masking_step}, "", "has changed its batches"),
        ({"train_step": dropping_step}, "", "has changed its batches"),
        ({"train_step": halving_step}, "", "has changed the divisor"),
        ({"train": replacing_train}, "", "replaced its dataloader after"),
        ({"__init__": replacing_init}, CONSTANT, "has replaced its dataloader"),
    ],
    ids=["batches", "fewer", "divisor", "late loader", "loader"],
)
def test_a_trainer_that_a_constant_batch_cannot_follow_is_stopped_before_its_first_step(
    job, members, flags, cause
):
    with subclass(**members):
        group = job.build(2, flags, groups=2)
    message = stopped(group)
    assert cause in message and NOT_FOLLOWED in message and group.manager.current_step() == 0


def test_a_late_change_stops_the_run_with_the_step_before_it_saved_unless_it_is_accepted(job):
    def train_step(trainer, batches):
        (masking_step if trainer.engine.num_completed_steps else stock_class().train_step)(trainer, batches)

    with subclass(train_step=train_step):
        assert '"wait"' in stopped(job.build(3, saving(100), groups=2)) and saved_steps() == [1]
        assert job.train(3, saving(100), accepting(NOT_FOLLOWED), groups=2).reservations() == [NOT_FOLLOWED]


def halving_engine():
    from torchtitan.training_engine import TrainingEngine

    class Halving(TrainingEngine):
        def forward_backward(self, **named):
            result = super().forward_backward(**named)
            self.model_parts[0].norm.weight.grad.mul_(0.5)
            return result

    return {"engine_cls": Halving}


@pytest.mark.slow
@pytest.mark.policy("trainer_not_followed")
@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("members", "flags"),
    [
        (lambda: {"__init__": replacing_init}, ""),
        (halving_engine, ""),
        (halving_engine, CONSTANT),
        (lambda: {"train_step": masking_step}, WAIT),
        (lambda: {"train_step": halving_step}, WAIT),
    ],
    ids=["loader", "engine", "engine, constant", "batches", "divisor"],
)
def test_groups_that_wait_for_each_other_follow_the_trainer(job, two_ranks, members, flags):
    two_ranks[1] = 5
    with subclass(**members()):
        stock = job.train(2, STOCK, micro_batches(4))
        groups = two_groups(job, 2, flags, micro_batches(4))
    assert_as_stock(train_together(groups), stock)
    assert any("all groups wait" in one["text"] for one in groups[0].events("warning")) == (not flags)


def engine_with(forward_backward):
    from torchtitan.training_engine import TrainingEngine

    class Own(TrainingEngine):
        def forward_backward(self, **named):
            return forward_backward(self, super().forward_backward, named)

    return subclass(engine_cls=Own)


def doubling_counts(engine, stock, named):
    return stock(**named | {"global_loss_token_counts": 2 * named["global_loss_token_counts"]})


def reversing(engine, stock, named):
    return stock(**named | {"microbatch_groups": named["microbatch_groups"][::-1]})


@pytest.mark.policy("trainer_not_followed")
@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("change", [doubling_counts, reversing])
def test_an_engine_that_changes_what_it_gets_stops_a_constant_batch(job, change):
    with engine_with(change):
        group = job.build(2, CONSTANT, micro_batches(4), groups=2)
    assert "forward_backward has changed" in stopped(group) and group.manager.current_step() == 0


@pytest.mark.slow
def test_an_engine_that_changes_the_token_counts_stops_groups_that_wait(job):
    with engine_with(doubling_counts):
        groups = train_together(two_groups(job, 2, micro_batches(2)))
    assert all("has changed the token counts" in group.events("gave_up")[0]["reason"] for group in groups)


@pytest.mark.parametrize(("calls", "message"), [(2, "twice"), (0, "without calling")])
def test_an_engine_must_call_the_stock_method_once(job, calls, message):
    with engine_with(lambda _, stock, named: [stock(**named) for _ in range(calls)]):
        group = job.build(2, CONSTANT, groups=2)
    with pytest.raises(ConfigError, match=message):
        group.train()


def test_an_engine_may_not_add_to_the_gradients_that_the_groups_have_averaged(job):
    def adding(engine, stock, named):
        stock(**named)
        engine.model_parts[0].norm.weight.sum().backward()

    with engine_with(adding), pytest.raises(ConfigError, match="add that term to the loss"):
        job.train(1, CONSTANT, groups=2)


@pytest.mark.parametrize("mode", [CONSTANT, ELASTIC], ids=["constant", "elastic"])
def test_a_users_code_runs_once_in_a_step_that_takes_several_attempts(job, mode):
    calls = []

    def train_step(trainer, batches):
        calls.append("before")
        stock_class().train_step(trainer, batches)
        calls.append(float(trainer.engine.loss))

    with subclass(train_step=train_step):
        group = job.train(2, mode, micro_batches(2), groups=2, faults={1: refuse, 2: refuse})
    assert [one.outcome.refused for one in group.attempts] == [True, True, False, False]
    assert calls[::2] == ["before"] * 2 and calls[1::2] == pytest.approx(group.curve("loss"))


@pytest.mark.parametrize("mode", [CONSTANT, ELASTIC], ids=["constant", "elastic"])
def test_batches_that_are_skipped_after_the_backward_stop_the_run(job, mode):
    def train_step(trainer, batches):
        stock_class().train_step(trainer, batches)
        next(batches)

    with subclass(train_step=train_step):
        assert "after its backward" in stopped(job.build(3, mode, saving(100), groups=2))
    assert saved_steps() == [1]


@pytest.mark.parametrize(
    ("flags", "groups", "factor", "batches"),
    [(micro_batches(4), 2, 2, 8), ("--fault_tolerance.active_groups=2", 4, 0, 4)],
    ids=["doubled in the constructor", "spares"],
)
def test_a_step_has_the_stock_jobs_number_of_batches(job, flags, groups, factor, batches):
    def build(trainer, config):
        stock_class().__init__(trainer, config)
        if factor:
            trainer.gradient_accumulation_steps *= factor

    with subclass(__init__=build):
        assert len(set(job.train(1, flags, groups=groups).batches)) == batches


def test_a_ramp_from_the_constructors_value_needs_the_checkpoints_virtual_groups(job):
    class Ramp(stock_class()):
        def __init__(self, config):
            super().__init__(config)
            self.base = self.gradient_accumulation_steps

        def train_step(self, batches):
            self.gradient_accumulation_steps = self.base * (1 + self.engine.num_completed_steps)
            super().train_step(batches)

    flags = (micro_batches(4), saving(1))
    with replaced(stock_class().Config, _owner=Ramp):
        job.train(1, *flags, groups=4)
        assert "virtual_groups = 4" in stopped(job.build(2, *flags, groups=2))
        assert len(job.train(2, *flags, "--fault_tolerance.virtual_groups=4", groups=2).batches) == 8


def test_a_single_group_follows_any_train_step(job):
    with subclass(train_step=masking_step):
        stock = job.train(2, STOCK, micro_batches(2))
        assert job.train(2, micro_batches(2)).state == stock.state


@pytest.mark.slow
@pytest.mark.policy("same_data")
def test_a_loader_that_the_trainer_splits_only_within_its_group_is_refused(job):
    def build(trainer, config):
        loader_config = config.dataloader
        stock_class().__init__(trainer, config)
        trainer.dataloader = loader_config.build(
            dp_world_size=1,
            dp_rank=0,
            tokenizer=trainer.tokenizer,
            max_context_length=TOKENS,
            num_tokens_per_microbatch=TOKENS,
            **TITAN.dataloader_arguments(config),
        )

    from torchft_plus.titan.v04.installed import TITAN

    with subclass(__init__=build):
        groups = two_groups(job, 2)
    before = groups[0].state.weights
    with ThreadPoolExecutor(2) as pool:
        errors = [future.exception() for future in [pool.submit(group.train) for group in groups]]
    assert all(isinstance(error, ConfigError) and "same_data" in str(error) for error in errors)
    assert groups[0].state.weights == before


# --- losses ------------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_an_auxiliary_loss_on_masked_labels_is_the_stock_jobs(job, two_ranks, monkeypatch):
    """Exact sums weight each micro-batch by itself, and half of them have no label."""
    from torchtitan.models.common.aux_loss import AuxLoss

    def strengthen(made):
        for _, config, _, _ in made.model.traverse(AuxLoss.Config, recurse=True):
            config.coeff = 1.0

    two_ranks[1] = 0
    monkeypatch.setenv("FAMILY_FOLDER", "assets")
    monkeypatch.setenv("FAMILY", "deepseek_v3:deepseek_v3_debugmodel")
    recipe = "--module family_recipes --config recipe --dump_folder=dump"
    stock = job.train(2, recipe, STOCK, change=strengthen)
    group = job.train(2, recipe, "--fault_tolerance.exact_sums=true", groups=2, change=strengthen)
    assert (group.weights - stock.weights).abs().mean() < 1e-7 and not group.reservations()
    assert group.curve("norm") == pytest.approx(stock.curve("norm"), rel=1e-5)


def test_counts_are_exchanged_only_if_the_first_step_needs_them_and_a_later_need_ends_the_launch(job):
    def build():
        group = job.build(4, saving(100), micro_batches(2), groups=2)
        session = group.trainer.ft_session
        session.port.counts_repair_loss = True
        session.port.loss_difference = lambda batch: "the loss differs" * (session.step >= 3)
        counts = session._mode._job_counts
        group.after_attempt = lambda: counted.append(counts._known[0])
        return group

    counted = []
    assert "Launch the run again" in stopped(build()) and saved_steps() == [2]
    assert not build().train().reservations() and counted == [1, 1, 3, 4]


@pytest.mark.policy("loss_needs_whole_batch")
@pytest.mark.parametrize("mode", ["", ELASTIC], ids=["default", "elastic"])
def test_a_batch_whose_loss_needs_the_others_is_not_trained_unless_that_is_accepted(job, mode):
    def build(*flags, groups=2):
        group = job.build(2, mode, *flags, groups=groups)
        group.trainer.ft_session.port.loss_difference = lambda batch: "the loss differs"
        return group

    group = build()
    assert WHOLE_BATCH in stopped(group) and group.manager.current_step() == 0
    assert build(accepting(WHOLE_BATCH)).train().reservations().count(WHOLE_BATCH) == 1
    assert not build(groups=1).train().reservations()


@pytest.mark.policy("loss_needs_whole_batch")
@pytest.mark.parametrize(
    ("recipe", "keys", "is_refused"),
    [
        ("gpt_oss:gpt_oss_debugmodel", {}, True),
        ("gpt_oss:gpt_oss_debugmodel", {"batch": "elastic"}, True),
        ("deepseek_v3:deepseek_v3_debugmodel_mtp", {}, False),
        ("deepseek_v3:deepseek_v3_debugmodel_mtp", {"batch": "elastic"}, True),
        ("deepseek_v3:deepseek_v3_debugmodel", {}, False),
        ("gpt_oss:gpt_oss_debugmodel", {"accept_differences": [WHOLE_BATCH]}, False),
        ("gpt_oss:gpt_oss_debugmodel", {"virtual_groups": 1}, False),
        ("gpt_oss:gpt_oss_debugmodel", {"semi_sync_method": "diloco", "sync_steps": 1}, False),
    ],
)
def test_check_refuses_a_recipe_whose_loss_would_differ(job, tmp_path, recipe, keys, is_refused):
    from torchft_plus.core.config import RunFile
    from torchft_plus.titan.check import check_run

    file = tmp_path / "run.toml"
    file.write_text(
        f'run = "torchtitan_recipes.tests.models.{recipe}"\nfault_tolerance.enable = true\nlaunch.replicas = 2\n'
    )
    run = RunFile.load(file, [f"--fault_tolerance.{key}={value}" for key, value in keys.items()])
    try:
        check_run(run, [], thorough=True, elsewhere=True)
    except ConfigError as error:
        assert is_refused and WHOLE_BATCH in str(error)
    else:
        assert not is_refused
