"""A step whose gradient is not finite is computed again, and otherwise stops the run as it stops the stock job."""

import pytest
from in_process import ELASTIC, STOCK, micro_batches, not_finite, saved_steps, saving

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
