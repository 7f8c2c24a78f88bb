"""Manual optimization and Fabric give the result of the unmodified framework under torchrun, whatever fails."""

import pytest
from contract_rig import ENVIRONMENT
from test_same_result_frameworks import assert_equals, assert_taken_over, launch
from test_same_result_frameworks import stock as stock

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
long = pytest.mark.long

BETWEEN_UPDATES = [("kill", 0, 4, 2), ("kill", 1, 72, 2)]
"""In a batch that adds to the last one's gradients, and in the first batch of the last epoch."""


@pytest.mark.feature("Manual optimization", "lightning")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"faults": BETWEEN_UPDATES}, id="between_updates"),
        pytest.param(
            {"faults": [("kill", 0, 9, 1), ("kill", 2, 34, 2)], "data": "stream"}, id="stream", marks=long
        ),
        pytest.param({"faults": [("kill", 0, 4, 2), ("kill", 1, 4, 2)]}, id="two_at_once", marks=long),
        pytest.param({"faults": [("kill", 0, 4, 2)], "groups": 2, "ranks": 2}, id="two_ranks", marks=long),
    ],
)
def test_kills_do_not_change_a_gan(tmp_path, stock, options):
    run = launch(tmp_path, "manual", **options)
    assert_equals(run, stock)
    run.assert_recovered(top_up=False)


@long
def test_dropout_in_a_gan_does_not_depend_on_kills(tmp_path):
    calm = launch(tmp_path / "calm", "manual", noise=1)
    killed = launch(tmp_path / "killed", "manual", noise=1, faults=BETWEEN_UPDATES[:1])
    assert killed.difference(calm.results[0]) < 1e-5


@long
def test_a_gan_resumes_after_the_last_batch_of_an_epoch_with_accumulated_gradients(tmp_path, stock):
    first = launch(tmp_path / "first", "manual", save_at=25)
    resumed = launch(tmp_path / "resumed", "manual", resume=str(first.folder / "checkpoints"), resume_at=25)
    assert_equals(resumed, stock)
    assert "same_data" not in resumed.codes and "identical gradients" not in resumed.console


@long
def test_a_gan_resumes_from_a_checkpoint_with_accumulated_gradients_that_was_taken_over(tmp_path, stock):
    first = launch(tmp_path / "first", "manual", groups=2, save_at=10, dies_before_save=10)
    assert_equals(first, stock)
    assert_taken_over(first)
    checkpoint = {"resume": str(first.folder / "checkpoints"), "resume_at": 10}
    assert_equals(launch(tmp_path / "resumed", "manual", groups=2, **checkpoint), stock)


@pytest.mark.feature("Fabric", "lightning")
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({"groups": 2}, id="wait", marks=long),
        pytest.param(
            {"groups": 2, "ranks": 2, "batch": "constant"}, id="constant_with_two_ranks", marks=long
        ),
    ],
)
def test_a_kill_of_the_writer_does_not_change_a_fabric_loop(tmp_path, stock, options):
    run = launch(tmp_path, "fabric", faults=[("kill", 0, 10, 2)], **options)
    assert_equals(run, stock)
    run.assert_recovered(top_up="batch" in options)
