"""A step whose gradient is not finite is computed again, and otherwise stops the run as it stops the stock job."""

import pytest
import torch
from in_process import ELASTIC, STOCK, WAIT, micro_batches, not_finite, saved_steps, saving

from torchft_plus.core.process.patching import replaced

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]


@pytest.mark.policy("nonfinite_batches")
def test_a_lone_group_computes_its_batches_again_and_logs_them_once(job):
    stock = job.train(3, STOCK, micro_batches(2))
    faults = iter([not_finite])
    group = job.train(3, micro_batches(2), faults={2: lambda group: next(faults, lambda _: 1)(group)})
    assert group.attempts[1].batches == 2 * stock.attempts[1].batches
    assert group.state == stock.state and not group.reservations()
    for name in ("loss", "largest", "norm", "n_tokens_seen"):
        assert group.curve(name) == pytest.approx(stock.curve(name), rel=1e-5), name


@pytest.mark.policy("steps_skipped")
@pytest.mark.parametrize("batch", ["", ELASTIC], ids=["constant", "elastic"])
def test_a_step_that_stays_not_finite_stops_the_run_with_the_step_before_saved(job, batch):
    group = job.train(3, batch, saving(10), faults={2: not_finite})
    (end,) = group.events("gave_up")
    assert end["code"] == "steps_skipped" and "in step 2" in end["reason"]
    assert saved_steps() == [1] and group.state.weights == group.attempts[0].after.weights


def with_optim(skips):
    from torchtitan.components.optim import Optim

    class Careful(Optim):
        def step(self, loss, *, current_step):
            if skips and not loss.isfinite():
                return torch.zeros(())
            return super().step(loss, current_step=current_step)

    return replaced(Optim.Config, _owner=Careful)


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("batch", ["", WAIT], ids=["constant", "wait"])
def test_a_users_optimizer_may_skip_a_step_that_stays_not_finite(job, batch):
    with with_optim(skips=True):
        stock, group = (
            job.train(3, flag, micro_batches(2), faults={2: not_finite}) for flag in (STOCK, batch)
        )
    assert group.state == stock.state and group.weights.isfinite().all()
    assert not group.events("gave_up") and not group.reservations()


def test_an_update_that_a_users_optimizer_does_not_skip_is_withheld_and_the_run_saves(job):
    with with_optim(skips=False):
        group = job.train(4, saving(10), faults={2: not_finite})
    assert group.events("gave_up")[0]["code"] == "steps_skipped" and saved_steps() == [2]
    assert group.state.weights == group.attempts[0].after.weights
