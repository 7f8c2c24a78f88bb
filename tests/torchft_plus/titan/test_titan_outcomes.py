"""What each outcome of a step does to the weights, the optimizer, the schedule, the counters, the data, the log and the saves."""

import math
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from in_process import (
    CONSTANT,
    DILOCO,
    ELASTIC,
    EMA,
    STOCK,
    TOKENS,
    accepting,
    micro_batches,
    not_finite,
    refuse,
    saved_steps,
    saving,
    sigterm,
    with_peer,
)
from torch.distributed.fsdp import FSDPModule

from lighthouse.common import exit_status
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.control.system import SYSTEM
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.resuming.loading import peers_hold_state
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import Ended
from torchft_plus.core.state.joiner import fsdp
from torchft_plus.titan.setup_errors import SetupError
from torchft_plus.titan.training.port import Layout

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]
each_batch = pytest.mark.parametrize("batch", [ELASTIC, CONSTANT], ids=["elastic", "constant"])
RATE = 8e-4


def rate_after(steps):
    return pytest.approx(RATE * (1 - steps / 20))


def assert_same_weights(one, other):
    """AdamW moves a parameter by 1e-4 to 1e-3 in a step."""
    assert (one.weights - other.weights).abs().mean() < 1e-7


def with_validator(made):
    from torchtitan.components.validator import Validator

    made.validator = Validator.Config(freq=1, steps=1, dataloader=made.dataloader)


def note_calls(owner, name, note):
    calls, stock = [], getattr(owner, name)
    setattr(owner, name, lambda *given, **named: (calls.append(note()), stock(*given, **named))[1])
    return calls


# --- gradients ---------------------------------------------------------------------------------------------------------


@each_batch
def test_committed_steps_are_the_stock_trainers_and_refused_ones_change_nothing(job, batch):
    stock = job.train(3, STOCK, EMA, micro_batches(2))
    group = job.build(3, batch, EMA, micro_batches(2), saving(1), change=with_validator)
    validated = note_calls(group.trainer.validator, "validate", lambda: len(group.attempts))
    saved = note_calls(group.trainer.ft_session.port.checkpoints, "save", lambda: len(group.attempts))
    lowered = note_calls(group.trainer.ft_session.port, "lower_timeouts", lambda: len(group.attempts))
    group.train({1: refuse, 3: refuse})
    assert [one.outcome.refused for one in group.attempts] == [True, False, True, False, False]
    for refused, repeated in (group.attempts[:2], group.attempts[2:4]):
        assert (refused.after, refused.batches) == (refused.before, repeated.batches)
    committed = [one for one in group.attempts if one.outcome.applied]
    assert [(one.after, one.batches) for one in committed] == [
        (one.after, one.batches) for one in stock.attempts
    ]
    assert (validated, saved, lowered) == ([2, 4, 5], [2, 4, 5], [2])
    for name in ("step", "loss", "largest", "norm", "n_tokens_seen", "computed"):
        assert group.curve(name) == pytest.approx(stock.curve(name), rel=1e-5), name
    assert (group.curve("ft/refusals"), group.curve("ft/batches_lost")) == ([1, 2, 2], [0, 0, 0])
    assert group.manager.positions == {"0": 6} and not group.reservations()
    assert [(one["steps_wanted"], one["steps_per_commit"]) for one in group.events("plan")] == [(3, 1)]
    assert {one["activity"] for one in group.events("busy")} == {"saving", "validating", ""}


@each_batch
def test_a_step_that_is_not_finite_consumes_its_batches_and_updates_nothing(job, batch):
    group = job.train(3, batch, EMA, micro_batches(2), accepting("steps_skipped"), faults={2: not_finite})
    skipped = group.attempts[1]
    assert skipped.outcome.skipped and skipped.after == replace(skipped.before, step=2)
    assert len(set(group.batches)) == 6 and group.manager.positions == {"0": 6}
    assert (group.state.tokens, group.state.rate) == (4 * TOKENS, rate_after(2))
    assert group.weights.isfinite().all() and not group.reservations()
    assert group.curve("ft/skips") == [0, 1, 1] and group.curve("ft/batches_lost") == [0, 2, 2]
    # A constant batch's second computation counts, and then the whole step is skipped.
    assert group.curve("ft/contributors") == [1, batch == CONSTANT, 1]
    assert math.isnan(group.curve("loss")[1])


@pytest.mark.parametrize(
    ("weighting", "own_weight", "peers_weight"), [("equal", 1, 1), ("tokens", 2 * TOKENS, 100)]
)
def test_the_tokens_and_the_loss_are_those_of_all_groups(job, weighting, own_weight, peers_weight):
    flags = (
        ELASTIC,
        "--fault_tolerance.lr_scale=linear",
        f"--fault_tolerance.weighting={weighting}",
        micro_batches(4),
    )
    group = with_peer(job.build(2, *flags, groups=2, replica=1), loss=20.0, tokens=100.0)
    peer = StepObserver()
    peer.notes = lambda: {"titan loss 0.0": 20.0 * 100, "titan tokens 0.0": 100.0}
    job_of(group.manager).parts.add(peer)
    group.train()
    own = [one.outcome.scalars["loss"] for one in group.attempts]
    means = [(loss * own_weight + 20 * peers_weight) / (own_weight + peers_weight) for loss in own]
    assert group.curve("loss") == pytest.approx(means) and group.curve("largest") == [20, 20]
    assert group.curve("n_tokens_seen") == [2 * TOKENS + 100, 4 * TOKENS + 200]
    assert group.manager.positions == {"1": 4} and not group.reservations()
    assert [one.outcome.total_weight for one in group.attempts] == [own_weight] * 2
    assert group.state.weights == job.train(2, ELASTIC, micro_batches(4), groups=2, replica=1).state.weights


def test_a_tensor_parallel_rank_reports_its_share_of_a_constant_batchs_loss(job, monkeypatch):
    group = job.train(1, CONSTANT)
    [whole] = group.curve("loss")
    assert group.events("commit")[-1]["loss"] == pytest.approx(whole)
    monkeypatch.setattr(Layout, "loss_share", 0.5)
    assert job.train(1, CONSTANT).curve("loss") == [pytest.approx(whole / 2)]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    ("half", "groups", "scale", "factor"),
    [(ELASTIC, 2, "linear", 0.5), (f"{CONSTANT} --fault_tolerance.max_micro_batches=1", 1, "sqrt", 0.5**0.5)],
    ids=["elastic", "constant"],
)
def test_half_batches_take_twice_the_steps_at_a_lower_rate(job, half, groups, scale, factor):
    options = f"--fault_tolerance.budget=tokens --fault_tolerance.lr_scale={scale}"
    group = job.build(2, half, options, micro_batches(2), groups=groups)
    (optimizer,) = group.engine.optim.optimizers
    used = []
    optimizer.register_step_pre_hook(lambda *_: used.append(float(optimizer.param_groups[0]["lr"]) / factor))
    group.train()
    assert used == [rate_after(steps) for steps in (0, 0, 1, 1)]
    assert (group.state.step, group.state.tokens, group.state.rate) == (4, 4 * TOKENS, rate_after(2))
    assert group.reservations() == ["short_steps"] and not group.events("plan")
    assert any("are ever read" in one["text"] for one in group.events("warning")) == (half != ELASTIC)


def test_one_group_computes_the_constant_batch_of_the_groups_that_are_absent(job):
    shares = [
        job.train(2, ELASTIC, micro_batches(4), groups=2, replica=replica).attempts for replica in (0, 1)
    ]
    whole = job.train(2, CONSTANT, micro_batches(4), "--fault_tolerance.audit_every=9", groups=2)
    assert [one.batches for one in whole.attempts] == [
        a.batches + b.batches for a, b in zip(*shares, strict=True)
    ]
    assert not set(shares[0][0].batches) & set(shares[1][0].batches)
    assert whole.curve("loss")[0] == pytest.approx(sum(one[0].outcome.scalars["loss"] for one in shares) / 2)
    assert (whole.state.tokens, whole.manager.positions) == (8 * TOKENS, {"0": 4, "1": 4})
    assert not whole.reservations()


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("mode", [ELASTIC, CONSTANT, DILOCO], ids=["elastic", "constant", "diloco"])
def test_the_end_of_the_data_ends_the_run_with_its_own_status(job, monkeypatch, mode):
    from torchtitan.components.data import GrainDataLoader

    stock = GrainDataLoader.__iter__
    monkeypatch.setattr(
        GrainDataLoader, "__iter__", lambda self: (one for _, one in zip(range(3), stock(self), strict=False))
    )
    group = job.build(10, mode)
    with pytest.raises(Ended) as ended:
        group.train()
    assert ended.value.code == group.events("fatal")[0]["status"] == exit_status.OUT_OF_DATA
    assert mode == DILOCO or group.events("digest")[-1]["step"] == 3
    assert group.state.step == 3


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("flags", "window"),
    [(saving(1000), 1), (f"{saving(1000)} {DILOCO}", 2), ("--checkpointer=false", 0)],
    ids=["steps", "diloco", "no disk"],
)
def test_the_last_group_to_leave_saves_its_last_commit(job, flags, window):
    group = job.train(1000, flags, faults={3: sigterm})
    commits = group.manager.current_step()
    assert 0 < commits < 500 and saved_steps() == ([commits * window] if window else [])
    assert any("no checkpoint" in one["text"] for one in group.events("warning")) == (not window)
    assert bool(group.events("saved")) == bool(window) and not group.events("fatal")


def test_a_trainer_that_breaks_the_order_of_a_step_is_refused(job):
    group = job.build(2)
    session = group.trainer.ft_session
    with pytest.raises(ConfigError, match="load_checkpoint"):
        session.train_step()
    group.engine.load_checkpoint()
    with pytest.raises(ConfigError, match="have voted"):
        group.engine.optim.optimizers.step()
    group.trainer.train_step(None)
    with pytest.raises(ConfigError, match="twice"):
        session.trainer_step.forward_backward(None, None)


@pytest.mark.parametrize(("step", "kind"), [(1, SetupError), (2, ZeroDivisionError)])
def test_only_an_error_in_the_first_step_is_blamed_on_the_configuration(job, step, kind):
    group = job.build(2)
    with pytest.raises(kind):
        group.train({step: lambda _: 1 / 0})
    assert (group.state.step, group.state.tokens) == (step - 1, (step - 1) * TOKENS)


# --- windows -----------------------------------------------------------------------------------------------------------


def test_local_sgd_with_one_group_is_the_stock_trainer(job):
    stock = job.train(4, STOCK)
    group = job.train(4, DILOCO.replace("diloco", "local_sgd"))
    assert_same_weights(group, stock)
    assert group.batches == stock.batches and group.manager.positions == {"0": 4}
    assert [one.after.rate for one in group.attempts] == [one.after.rate for one in stock.attempts]
    assert [(one.after.step, one.after.tokens // TOKENS) for one in group.attempts] == [
        (1, 0),
        (2, 2),
        (3, 2),
        (4, 4),
    ]
    losses = stock.curve("loss")
    assert group.curve("loss") == pytest.approx(losses)
    assert [one["loss"] for one in group.events("commit")] == pytest.approx(
        [sum(losses[:2]) / 2, sum(losses[2:]) / 2]
    )
    assert (group.curve("ft/syncs"), group.curve("ft/batches_lost")) == ([None, 1, 1, 2], [None, 0, 0, 0])
    assert [(one["steps_wanted"], one["steps_per_commit"]) for one in group.events("plan")] == [(2, 2)]


def test_the_outer_step_of_diloco_is_nesterovs_and_the_run_ends_with_the_global_weights(job):
    inner = job.build(2, STOCK)
    initial = inner.weights
    moved = inner.train().weights - initial
    outer = "--fault_tolerance.outer_lr=0.5 --fault_tolerance.outer_momentum=0.8"
    group = job.train(2, DILOCO, outer, "--fault_tolerance.fragment_update_alpha=0.5")
    torch.testing.assert_close(group.weights, initial + 0.5 * 1.8 * moved, rtol=0, atol=1e-6)


@pytest.mark.slow
def test_a_window_that_is_not_finite_is_dropped_with_its_moments_and_leaves_the_ema_finite(job):
    group = job.train(6, DILOCO, EMA, faults={3: not_finite})
    synced, dropped = group.attempts[1], group.attempts[3]
    assert dropped.outcome.skipped and dropped.after.ema == synced.after.ema != group.state.ema
    assert (dropped.after.weights, dropped.after.moments) == (
        synced.after.weights,
        group.attempts[0].before.moments,
    )
    assert (dropped.after.step, dropped.after.tokens, dropped.after.rate) == (4, 2 * TOKENS, rate_after(4))
    assert len(set(group.batches)) == 6 and group.weights.isfinite().all()


# --- catching up -------------------------------------------------------------------------------------------------------


def wait_until_the_lighthouse_knows_of_a_commit(group):
    """It learns of one with the group's next heartbeat."""
    settings = job_of(group.manager).settings
    deadline = time.monotonic() + 60
    while not peers_hold_state(settings.lighthouse_address, settings.job_id, "another", settings.security):
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    "mode",
    [f"{EMA} {ELASTIC}", CONSTANT, DILOCO],
    ids=["elastic", "constant", "diloco"],
)
def test_a_joiner_computes_and_logs_nothing_until_it_equals_the_other_group(job, monkeypatch, mode):
    """The joiner gets its state after it has recorded two steps, and the run ends soon after it contributes."""
    has_begun, is_behind, may_go_on = threading.Event(), threading.Event(), threading.Event()
    fetch = SYSTEM.fetch_state
    monkeypatch.setattr(
        SYSTEM, "fetch_state", lambda *given, **named: (fetch(*given, **named), is_behind.wait(60))[0]
    )
    flags = (mode, saving(10_000))
    first = job.build(10_000, *flags, groups=2)

    def wait_for_joiner():
        if first.state.step == 2:
            has_begun.set()
            assert may_go_on.wait(60)

    def end_after_contribution():
        if mode == DILOCO or sum(one.outcome.catching_up for one in joiner.attempts) >= 2:
            is_behind.set()
        outcome = joiner.manager.last_outcome
        if outcome and outcome.contributed and joiner.trainer.config.training.steps == 10_000:
            # No step commits without this group, so the other one reads the end in time.
            for group in (first, joiner):
                group.trainer.config.training.steps = joiner.state.step + 4

    def modules_of_this_thread():
        """A real group has its process to itself. Here the joiner would reshard the other model within its forward."""
        group = joiner if threading.current_thread() is threading.main_thread() else first
        return [one for one in group.engine.model_parts[0].modules() if isinstance(one, FSDPModule)]

    monkeypatch.setattr(fsdp, "fsdp_modules", modules_of_this_thread)
    first.after_attempt = wait_for_joiner
    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(first.train)
        try:
            assert has_begun.wait(60)
            wait_until_the_lighthouse_knows_of_a_commit(first)
            joiner = job.build(10_000, *flags, groups=2, replica=1, joins=True)
            assert joiner.trainer.ft_session.relies_on_peers and not joiner.weights[-1]
            joiner.after_attempt = end_after_contribution
            joiner.engine.load_checkpoint()
            if mode == DILOCO:
                is_behind.set()
            may_go_on.set()
            joiner.train()
        except BaseException:
            first.trainer.config.training.steps = 0
            may_go_on.set()
            training.result(60)  # Its error may be the cause.
            raise
        training.result(60)
    assert joiner.manager.positions == first.manager.positions and saved_steps() == [first.state.step]
    assert first.curve("ft/heal_seconds")[-1] > 0 and first.curve("ft/contributors")[-1] == 2
    assert joiner.curve("ft/quorums")[-1] == first.curve("ft/quorums")[-1]
    assert first.state.tokens == TOKENS * sum(first.manager.positions.values())
    if mode == DILOCO:
        assert joiner.state == replace(first.state, moments=joiner.state.moments)
        assert all(one.after.rate == first.attempts[one.after.step - 1].after.rate for one in joiner.attempts)
        return
    behind = [one for one in joiner.attempts if one.outcome.catching_up]
    assert len(behind) >= 2 and not any(one.batches for one in behind)
    assert not {one.after.step for one in behind} & set(joiner.curve("step"))
    assert joiner.state == first.state and joiner.curve("loss")[-1] == first.curve("loss")[-1]
    assert not joiner.events("replay_rejected") and not joiner.reservations()
