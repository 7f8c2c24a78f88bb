"""Decisions that a group of one rank never meets, against doubles of the trainer and the Manager."""

import contextlib
import functools
import itertools
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import numpy
import pytest
import torch
import torch.distributed as dist

from lighthouse.common.messages import Head
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.batch import BatchOptions
from torchft_plus.core.config.windows import WindowOptions
from torchft_plus.core.manager.protocol.control_blocks import LOSS_SUM, LOSS_WEIGHT
from torchft_plus.core.manager.training.outcome import Speed, StepOutcome, StepPlan
from torchft_plus.titan.metrics.run_statistics import BATCHES, CLOCK, HEAL_SECONDS, HEALS, REFUSALS
from torchft_plus.titan.metrics.shared_logger import Row, Term
from torchft_plus.titan.metrics.wandb_sink import WandbSink
from torchft_plus.titan.setup_errors import SetupError, setting_up
from torchft_plus.titan.stock import loggers
from torchft_plus.titan.stock.validator import DividedValidator
from torchft_plus.titan.stock.weights import are_stock, drawing_zeros
from torchft_plus.titan.training import save_process, session, sources
from torchft_plus.titan.training.accumulation import Accumulation
from torchft_plus.titan.training.batch_statistics import BatchStatistics
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import CommittedBatches, VirtualGroup
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.optimizers import container_may_be_collective
from torchft_plus.titan.training.port import Layout
from torchft_plus.titan.training.semi_sync import Windows
from torchft_plus.titan.training.smaller_batches import TokenBudget
from torchft_plus.titan.training.split import virtual_groups_of_new_run
from torchft_plus.titan.training.step_mode import GradientSteps
from torchft_plus.titan.training.token_counts import TokenCounter

RANKS = 4
LAYOUT = Layout(dp_replicate=1, dp_shard=2, cp=1, tp=2, pp=1, has_loss=True, data_group=None)


@pytest.fixture
def context(monkeypatch):
    """Rank 0 of four, with tensor parallelism over two. Each batch is its own number, and has 8 tokens."""
    monkeypatch.setattr(dist, "get_world_size", lambda: RANKS)
    monkeypatch.setattr(dist, "get_rank", lambda: 0)
    port = MagicMock(layout=LAYOUT, model_parts=[], token_copies=2, checkpoints=None, total_steps=8)
    port.configure_mock(
        accumulation_steps=1, pipeline_batches=2, tokens_of=lambda _: 8, loss_difference=lambda _: ""
    )
    table = SimpleNamespace(batching=BatchOptions(), weighting="equal", windows=WindowOptions(sync_steps=2))
    plugin = SimpleNamespace(fault_tolerance=table, batch_groups=2)
    manager = MagicMock(
        positions={}, quorum_id=lambda: 1, current_step=lambda: 4, is_writer_group=lambda: True
    )
    return Context(plugin, port, VirtualGroup(0, 2), None, [Mock()], Accumulation(plugin), joined=manager)


@pytest.fixture
def reader():
    batches = CommittedBatches(lambda start: iter(range(start, 100)), iter)
    batches.seek(0)
    batches.prefetch(1)
    return Mock(batches=batches)


def committed(step=5, **more):
    named = {"applied": True, "contributed": True, "contributors": 2, "scalars": {"tokens": 128.0}}
    return StepOutcome(Head(step, 1), **named | more)


def test_tokens_that_were_counted_ahead_need_no_collective_unless_a_rank_could_not_read_them(monkeypatch):
    others = []
    monkeypatch.setattr(dist, "all_reduce", lambda rows, group: rows.add_(others.pop()))
    port = Mock(layout=replace(LAYOUT, data_group=Mock()), device=torch.device("cpu"), pipeline_batches=2)
    port.token_counts_of = lambda batch: torch.tensor([batch, 1])
    counter = TokenCounter(port)
    others.append(100)
    assert counter.count([[1, 2]], ["first"]).tolist() == [[103, 102]]
    others.append(200)
    counter.count_ahead({"second": [3, 4], "third": [5, 6], "short": [7]})
    assert counter.count([[5, 6], [3, 4]], ["third", "second"]).tolist() == [[211, 202], [207, 202]]
    for place in ("short", "first", None):
        others.append(300)
        assert counter.count([[3, 4], [7, 8]], ["second", place]).tolist() == [[307, 302], [315, 302]]


# --- steps -------------------------------------------------------------------------------------------------------------


def take_step(mode, context, plan, outcome):
    context.manager.start_step.return_value = plan
    context.manager.finish_step.return_value = outcome
    assert mode.start() == 5 and not mode.counts
    mode.compute_and_vote()
    mode.end()


def test_a_rank_reports_its_share_of_the_loss_and_counts_its_share_of_all_tokens(context, reader):
    mode = GradientSteps(context, reader)
    context.losses += [torch.tensor(1.0), torch.tensor(2.0)]
    batches = reader.batches.step()
    assert [next(batches) for _ in range(context.batches_per_step)] == [0, 1]
    take_step(mode, context, StepPlan(5, False), committed())
    sent = context.manager.finish_step.call_args.kwargs
    assert sent["positions"] == {reader.name: 2}
    assert (sent["scalars"][LOSS_SUM], sent["scalars"][LOSS_WEIGHT]) == (1.5, 1 / RANKS)
    assert [sent["scalars"][name] for name in ("loss", "tokens", "data_tokens", BATCHES)] == [
        1.5,
        16,
        8,
        2 / RANKS,
    ]
    assert context.port.tokens == 128 / RANKS and replace(LAYOUT, has_loss=False).loss_share == 0
    assert (mode.mean_loss(7.0), mode.head(), mode.may_save()) == (7.0, Head(5, 1), True)


@pytest.mark.parametrize("was_behind", [True, False], ids=["catching up", "replay rejected"])
def test_a_group_without_the_state_follows_the_schedule_but_may_not_save(context, reader, was_behind):
    mode, schedule = GradientSteps(context, reader), Mock()
    take_step(
        mode, context, StepPlan(5, was_behind), committed(catching_up=True, contributed=False, contributors=1)
    )
    mode.step_schedulers(schedule)
    assert mode.counts and mode.catching_up and not mode.may_save() and schedule.call_count == 1
    assert reader.seek.called != was_behind and not context.manager.events.emit.called
    context.manager.start_step.return_value = StepPlan(6, False, caught_up=True)
    mode.end_of_training()
    assert mode.may_save()


def test_a_refused_step_leaves_the_head_that_a_group_has_caught_up_to(context, reader):
    mode = GradientSteps(context, reader)
    context.manager.last_commit.return_value = Head(4, 1)
    take_step(
        mode, context, StepPlan(5, False, caught_up=True), StepOutcome(Head(), refused=True, catching_up=True)
    )
    assert (mode.head(), mode.catching_up, mode.may_save()) == (Head(4, 1), False, False)


@pytest.mark.parametrize("partial", [False, True], ids=["refused", "began between two syncs"])
def test_a_window_that_did_not_count_is_read_again_from_the_others_state(context, reader, partial):
    context.manager.__job__ = Mock()
    mode = Windows(context, reader, Mock())
    mode._loop = loop = Mock(joined=partial, dropped_progress=False, inner_steps=0)
    loop.inner_step_done.return_value = (
        committed(contributed=False) if partial else StepOutcome(Head(), refused=True)
    )
    context.manager.last_commit.return_value = Head(4, 1)
    assert mode.start() == 9 and not mode.may_save()
    next(reader.batches.step())
    loop.joined = not partial
    mode.step_schedulers(Mock())
    assert reader.seek.call_count == 2 and context.port.set_schedule_step.call_args.args == (8,)
    scalars = mode._scalars({})
    assert (scalars["tokens"], scalars[HEALS], REFUSALS in scalars) == (0, 1 / RANKS, not partial)


def test_a_sync_adds_a_ranks_share_of_all_tokens_and_only_a_group_in_sync_may_save(context, reader):
    mode = Windows(context, reader, Mock())
    mode._loop = Mock(inner_steps=1)
    for step, is_behind in ((2, True), (3, False)):
        mode._committed(committed(step, catching_up=is_behind))
        assert (mode.may_save(), mode.head()) == (not is_behind, Head(step, 1))
    mode.end()
    assert (context.port.tokens, context.port.completed_steps, mode.loop.reset.called) == (
        256 / RANKS,
        9,
        False,
    )


def test_a_token_budget_counts_whole_batches_and_never_goes_below_zero():
    assert [TokenBudget(2, 10).steps_left(tokens) for tokens in (0, 9, 10, 20, 35)] == [2, 2, 1, 0, 0]


@pytest.mark.parametrize(
    ("options", "groups", "shares"),
    [
        ({}, 3, 3),
        ({}, 5, 12),
        ({"active_groups": 2}, 3, 2),
        ({"virtual_groups": 6, "max_micro_batches": 2}, 3, 6),
        ({"max_micro_batches": 2}, 3, 12),
        ({"on_death": "skip"}, 3, 12),
    ],
)
def test_the_data_of_a_new_run_is_split_as_in_the_stock_job_if_there_is_one(options, groups, shares):
    assert virtual_groups_of_new_run(BatchOptions(**options), 12, groups) == shares


def test_virtual_groups_must_divide_the_batch():
    with pytest.raises(ConfigError, match="virtual_groups is 5"):
        virtual_groups_of_new_run(BatchOptions(virtual_groups=5), 12, 3)


@pytest.mark.parametrize(
    ("module", "ranks", "is_collective"),
    [("torchtitan.components.optim", 2, False), ("mine", 2, True), ("mine", 1, False)],
)
@pytest.mark.parametrize("part", ["container", "pre", "post"])
def test_unknown_code_in_the_optimizers_step_may_be_a_collective(
    monkeypatch, part, module, ranks, is_collective
):
    monkeypatch.setattr(dist, "get_world_size", lambda: ranks)
    inner = torch.optim.SGD([torch.zeros(1)])
    members = {
        "__iter__": lambda _: iter([inner]),
        "__module__": module if part == "container" else "torchft_plus.x",
    }
    container = type("Container", (torch.optim.SGD,), members)([torch.zeros(1)])
    if part != "container":
        getattr(inner, f"register_step_{part}_hook")(SimpleNamespace(__module__=module))
    assert container_may_be_collective(container) == is_collective


def test_the_experts_bias_moves_only_in_the_optimizers_step():
    layer, optimizer = torch.nn.Module(), torch.optim.SGD([torch.zeros(1)])
    layer.register_buffer("tokens_per_expert", torch.tensor([1.0, 3.0]))
    layer.register_buffer("expert_bias", torch.tensor([10.0, 20.0]))

    def moe_load_balancing(*_):
        layer.expert_bias += layer.tokens_per_expert

    optimizer.register_step_pre_hook(moe_load_balancing)
    balance, manager = BatchStatistics([layer], torch.device("cpu"), 1), Mock()
    balance.join(manager, optimizer)
    balance.update_begins()
    manager.attach.assert_called_once_with(balance)
    assert layer.expert_bias.tolist() == balance.kept_buffers()[0].tolist() == [10, 20]
    balance.inputs_changed()
    assert (layer.tokens_per_expert.tolist(), balance.reduced_buffers()[0].tolist()) == ([0, 0], [1, 3])
    optimizer.step()
    assert layer.expert_bias.tolist() == [11, 23]


# --- metrics -----------------------------------------------------------------------------------------------------------


def test_heals_and_refusals_are_reported_until_this_group_contributes(context):
    metrics = FaultToleranceMetrics(context)
    for is_behind, now in ((True, 10), (True, 11), (False, 14), (False, 15)):
        metrics.started(is_behind, now)
    for outcome in (StepOutcome(Head(), refused=True),) * 2 + (committed(contributed=False),):
        metrics.finished(outcome, 1)
    report = metrics.with_report({}, 0)
    assert [report[name] * RANKS for name in (HEALS, HEAL_SECONDS, REFUSALS)] == [1, 4, 2]
    metrics.finished(committed(6, scalars={CLOCK: 2.0, HEALS: 2.0, HEAL_SECONDS: 6.0}), 1)
    assert metrics.with_report({}, 0).keys() == {"data_tokens", BATCHES}
    assert metrics.take_values()["ft/heal_seconds"] == 3


@pytest.mark.parametrize(("own", "is_behind", "added"), [(0, False, [16]), (16, False, []), (0, True, [])])
def test_only_a_spare_shows_the_throughput_of_the_others(context, own, is_behind, added):
    metrics = FaultToleranceMetrics(context)
    metrics.with_report({"tokens": own}, 0)
    metrics.finished(committed(contributed=False, catching_up=is_behind), 1)
    assert [call.args[0] for call in context.port.count_throughput.call_args_list] == added


def test_a_curve_is_written_only_while_its_group_is_the_writer(context):
    metrics, (curve,) = FaultToleranceMetrics(context, window=2), context.shared_loggers
    for step, writes in ((2, False), (3, True), (4, True)):
        context.manager.is_writer_group = lambda writes=writes: writes
        metrics.finished(committed(step, scalars={CLOCK: 0.0} if step == 2 else {}), 1)
    metrics.finished(StepOutcome(Head(3, 1), refused=True), 1)
    term = Term("19700101-000000-000000", "19700101-000000-000000", start_step=2, from_step=4)
    calls = [(*call.args, call.kwargs["done"]) for call in curve.committed.call_args_list]
    assert calls == [(4, None, False), (6, term, False), (8, term, True), (6, None, False)]


def test_the_writer_reports_the_runs_rate_and_a_slow_group(context, monkeypatch):
    clock = SimpleNamespace(time=lambda: 2.0 * step, monotonic=lambda: 2.0 * step)
    monkeypatch.setattr("torchft_plus.titan.training.metrics.time", clock)
    metrics = FaultToleranceMetrics(context)
    for step in range(1, 5):
        metrics.finished(
            committed(step, speeds={"replica_0": Speed(1, 1, 8), "replica_1": Speed(2, 1, 8)}), 1
        )
        values = metrics.take_values()
    assert (values["ft/committed_tokens_per_second"], values["ft/slowest_group"]) == (128 / 2 / 2, 1)
    assert context.manager.events.emit.call_count == 1


@pytest.mark.parametrize(("folder", "lost", "skips"), [("", 2, 1), ("another", 0, 0)])
def test_the_counters_continue_only_from_a_checkpoint_in_the_runs_own_folder(context, folder, lost, skips):
    first, second = FaultToleranceMetrics(context), FaultToleranceMetrics(context)
    assert first.to_save() == {}
    first.finished(committed(applied=False, skipped=True, scalars={CLOCK: 1.0}), 1)
    context.manager.positions = {"0": 2}
    saved = first.to_save() | {"folder": folder}
    context.manager.positions = {"0": 3, "1": 3}
    second.join(saved)
    second.finished(committed(6), 1)
    assert [second.take_values()[name] for name in ("ft/batches_lost", "ft/skips")] == [lost, skips]


@pytest.mark.parametrize(
    ("given", "groups", "shared"),
    [
        ("out/replica_1/tb/20260101-1200", 2, ("out/tb/", "")),
        ("replica_1/replica_1/tb/20260101-1200/replica_1/rank_3", 2, ("replica_1/tb/", "rank_3")),
        ("out/replica_1/own", 1, ("out/replica_1/own/", "")),
    ],
)
def test_all_groups_log_into_one_folder(given, groups, shared):
    assert (
        loggers._shared_folder(given, SimpleNamespace(group_size=groups, replica_name="replica_1")) == shared
    )


@pytest.fixture
def wandb(monkeypatch):
    module = Mock(Settings=Mock(model_fields=["x_update_finish_state"], side_effect=dict))
    module.init.return_value = Mock(offline=False, disabled=False, resumed=True, step=3)
    monkeypatch.setitem(sys.modules, "wandb", module)
    monkeypatch.delenv("WANDB_RUN_ID", raising=False)
    return module


@pytest.mark.parametrize(("offline", "wanted", "finishes"), [(False, 3, [False, True]), (True, 2, [False])])
def test_a_new_writer_resumes_the_run_of_wandb_and_the_last_one_ends_it(
    wandb, tmp_path, offline, wanted, finishes
):
    sink, run = WandbSink(str(tmp_path), {}, "rank_1"), wandb.init.return_value
    run.offline = offline
    assert sink.open(Term("run", "start", 0, 2)) == wanted
    sink.write([Row(step, 0, {"loss": 1}) for step in (1, 2, 3)])
    sink.close(done=True)
    assert [call.kwargs["step"] for call in run.log.call_args_list] == list(range(wanted, 4))
    opened = [call.kwargs for call in wandb.init.call_args_list]
    assert {(one["id"], one["resume"]) for one in opened} == {("run-rank_1", "allow")}
    assert [one["settings"] for one in opened] == [{"x_update_finish_state": one} for one in finishes]


@pytest.mark.parametrize("is_first", [True, False])
def test_only_the_first_writer_rewinds_the_run_of_wandb(wandb, tmp_path, monkeypatch, caplog, is_first):
    monkeypatch.setenv("WANDB_RESUME_FROM", "older?_step=1")
    WandbSink(str(tmp_path), {}).open(Term("run", "start", 1, 1 if is_first else 2))
    opened = wandb.init.call_args.kwargs
    assert (opened["id"], "resume_from" in opened, "from step 3" in caplog.text) == (
        "older",
        is_first,
        is_first,
    )


# --- set-up ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("peers", "trains", "device", "compiles", "may_warm_up", "needs_no_weights"),
    [
        (True, True, "cpu", False, True, True),
        (True, True, "cpu", True, True, False),
        (True, True, "cuda", False, True, False),
        (True, True, "cuda", True, False, True),
        (True, False, "cpu", False, True, False),
        (False, True, "cpu", False, True, False),
    ],
)
def test_a_joiner_draws_weights_only_for_a_warm_up(
    context, monkeypatch, peers, trains, device, compiles, may_warm_up, needs_no_weights
):
    monkeypatch.setattr(session, "by_leader", lambda decide, device: peers)
    monkeypatch.setattr(session, "prepare_download", prepare := Mock())
    plugin = Mock(replica_index=0, group_size=2, is_constant=False)
    started = session.Session(plugin)
    started.groups_formed(
        torch.device(device), trains=trains, compiles=compiles, pipeline_degree=1, may_warm_up=may_warm_up
    )
    assert (started.relies_on_peers, started.needs_no_weights) == (peers and trains, needs_no_weights)
    assert prepare.call_count == started.relies_on_peers
    with pytest.raises(OSError if started.relies_on_peers else KeyError):
        started.build_own_loader(Mock(side_effect=KeyError), dp_world_size=1, dp_rank=0)


def test_a_group_that_takes_over_a_validation_of_torchtitan_0_2_reads_on_as_the_stock_job_does(monkeypatch):
    """The stock loop reads one batch more than its steps, from a loader that keeps its position."""
    module = SimpleNamespace(build_text_validation_dataloader=lambda **_: itertools.count())
    monkeypatch.setitem(sys.modules, "torchtitan.components.validate", module)
    validator = SimpleNamespace(
        should_validate=lambda step: step == 1 or step % 5 == 0,
        validation_dataloader=SimpleNamespace(dp_rank=0, dp_world_size=1),
        job_config=SimpleNamespace(validation=SimpleNamespace(steps=2)),
        tokenizer=None,
    )
    port = Mock(token_counts_of=lambda batch: [1])
    divided = DividedValidator(validator, port, Mock(), Mock(identity=lambda _: contextlib.nullcontext()))

    def batches_of(step):
        loader, _ = divided._data_of(VirtualGroup(1, 2), step)
        return list(itertools.islice(loader, 3))

    assert [batches_of(step) for step in (1, 5, 15, 15)] == [[0, 1, 2], [3, 4, 5], [9, 10, 11], [9, 10, 11]]


def test_only_the_parameters_of_stock_models_are_left_undrawn():
    with drawing_zeros():
        layer, plain = torch.nn.Embedding(2, 2), torch.nn.init.normal_(torch.zeros(2))
    assert not layer.weight.any() and plain.any() and torch.nn.Embedding(2, 2).weight.any()
    users = type("Layer", (torch.nn.Module,), {"__module__": "torch_of_mine"})
    assert are_stock([layer]) and not are_stock(
        [layer, type("Wrapped", (users,), {"__module__": "torch.nn"})()]
    )


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (ValueError("connection"), True),
        (RuntimeError("shapes differ"), True),
        (FileNotFoundError(), True),
        (PermissionError(), True),
        (OSError("stale file handle"), False),
        (torch.OutOfMemoryError(), False),
        (dist.DistError(), False),
        (RuntimeError("NCCL failure"), False),
        (RuntimeError("HIP error"), False),
        (ConfigError("as it is"), False),
    ],
    ids=repr,
)
def test_an_error_in_the_set_up_is_final_unless_the_cluster_may_have_caused_it(error, is_final):
    with pytest.raises(SetupError if is_final else type(error)) as caught, setting_up():
        raise error
    assert (caught.value.__cause__ if is_final else caught.value) is error


def test_a_source_is_opened_once_for_equal_arguments_until_the_training_ends():
    opened = functools.partial(sources.opened_once, open_source=object)
    first = opened(("a", 1))
    assert opened(("a", 1)) is first is not opened(("a", 2))
    assert opened([numpy.zeros(2)]) is not opened([numpy.zeros(2)])
    sources.forget()
    assert opened(("a", 1)) is not first
    sources.forget()


@pytest.mark.parametrize("other_is_alive", [True, False])
def test_the_checkpoint_processes_of_a_group_are_replaced_together(monkeypatch, other_is_alive):
    process = Mock(is_alive=lambda: True)
    executor = SimpleNamespace(_CHECKPOINT_PROCESS=SimpleNamespace(_save_process=process))
    monkeypatch.setitem(sys.modules, "torch.distributed.checkpoint._async_process_executor", executor)
    save_process.replace_if_dead(lambda own: [own, other_is_alive])
    assert process.kill.called == (executor._CHECKPOINT_PROCESS is None) == (not other_is_alive)
