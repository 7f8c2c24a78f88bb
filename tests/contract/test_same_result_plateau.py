"""A scheduler that follows an evaluation gives the stock job's learning rates and weights, whatever fails."""

import pytest
import torch
from contract_rig import ENVIRONMENT
from test_same_result_frameworks import assert_equals, launch, stock  # noqa: F401

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

KILLS = [("kill", 0, 6, 1), ("kill", 1, 22, 1)]
"""Each group misses evaluations, and the first has to rely on the state that it has fetched."""


def assert_rate_has_changed(run):
    assert all(abs(own["rates"][-1] - 1) > 0.1 for own in run.results), run.results


@pytest.mark.feature("`ReduceLROnPlateau`", "trainer", "accelerate", "lightning")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"front": "trainer"}, id="trainer", marks=long),
        pytest.param({"front": "trainer", "greedy": 1}, id="trainer-greedy", marks=long),
        pytest.param({"front": "accelerate"}, id="accelerate", marks=long),
        pytest.param({"front": "lightning"}, id="lightning", marks=long),
        pytest.param({"front": "lightning", "validate_every": 3}, id="lightning-within_epochs", marks=long),
    ],
)
def test_kills_change_no_learning_rate(tmp_path, stock, options):  # noqa: F811
    run = launch(tmp_path, "plateau", groups=2, faults=KILLS, **options)
    assert_equals(run, stock)
    assert_rate_has_changed(run)
    run.assert_recovered()
    assert not run.events("divergence"), run


@pytest.mark.parametrize(
    "front", [pytest.param("trainer", marks=long), "accelerate", pytest.param("lightning", marks=long)]
)
def test_all_groups_follow_the_evaluations_of_the_writer(tmp_path, stock, front):  # noqa: F811
    run = launch(tmp_path, "plateau", groups=2, front=front, liar=1)
    run.options.pop("liar")
    assert_equals(run, stock)
    assert not run.events("divergence"), run


@long
def test_lightning_takes_the_scheduler_step_that_followed_its_checkpoint(tmp_path, stock):  # noqa: F811
    first = launch(tmp_path / "first", "plateau", groups=2, front="lightning")
    checkpoint = str(first.folder / "checkpoints" / "step=20.ckpt")
    resumed = launch(tmp_path / "resumed", "plateau", groups=2, front="lightning", resume=checkpoint)
    assert_equals(resumed, stock)
    assert resumed.steps[0]["step"] == 21
    for run in (first, resumed):
        [scheduler] = torch.load(run.folder / "checkpoints" / "step=32.ckpt")["lr_schedulers"]
        assert scheduler["last_epoch"] == 7
