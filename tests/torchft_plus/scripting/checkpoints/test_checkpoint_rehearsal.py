"""A rehearsed script may begin with an earlier run's checkpoint, but never saves in that run's folder."""

import pytest
from support.checkpoint_jobs import lone_job, plain_weights, steps_in

from lighthouse.common import exit_status
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


@pytest.fixture
def real(tmp_path, monkeypatch):
    """Return the folder of a stopped run."""

    def end_now(message, status):
        raise SystemExit(message)

    with lone_job() as job:
        job.train(2, tmp_path / "real")
    monkeypatch.setattr(exit_status, "end_now", end_now)
    monkeypatch.setenv(REHEARSAL_VARIABLE, "first")
    return tmp_path / "real"


def test_it_may_save_elsewhere(real, tmp_path):
    with lone_job() as job:
        job.manager.load_checkpoint(next(real.glob("step-2-*")))
        assert job.train(6, tmp_path / "new") == plain_weights(6)
    assert steps_in(tmp_path / "new") == [4, 6]


@pytest.mark.parametrize(("is_named", "incarnation"), [(False, "first"), (True, "first"), (True, "later")])
def test_it_ends_before_it_saves_there(real, monkeypatch, is_named, incarnation):
    monkeypatch.setenv(REHEARSAL_VARIABLE, incarnation)
    with pytest.raises(SystemExit, match="would continue an earlier run"), lone_job() as job:
        job.manager.load_checkpoint(next(real.glob("step-2-*")) if is_named else real)
        job.train(4, real, every=1, keep=1)
    assert steps_in(real) == [2]
