"""Checkpoints that the releases wrote load completely: training continues from them as it did in that release."""

import json
import os
import pickle
from dataclasses import asdict
from pathlib import Path

import pytest
import stored_state
import torch
import torch.distributed.checkpoint as dcp
from stored_state import LOOPS, has_titan, resume, train, unpack
from support.forks import TITAN, Forked
from support.releases import STORED_RELEASES, stored_since
from support.stored_forms import one_of_each_form

from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.messages import Head
from torchft_plus.titan.metrics.run_statistics import RunStatistics
from torchft_plus.titan.training.checkpoint import SavedHead
from torchft_plus.titan.training.checkpoint_origin import saved_head_in

FIXTURES = Path(__file__).with_name("fixtures")
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def assert_same(observed, expected, tolerance):
    """The tolerance is for another processor or torch version. Any lost state moves the figures by far more."""
    assert observed == {name: pytest.approx(value, abs=tolerance) for name, value in expected.items()}


@pytest.mark.parametrize("release", STORED_RELEASES)
@pytest.mark.parametrize("name", ["plain.pt", "plain.dcp", "diloco.pt", "local_sgd.pt", "local_sgd.dcp"])
def test_a_loop_continues_as_in_the_release(tmp_path, release, name):
    expected = unpack(FIXTURES / release / "loops.tar.xz", tmp_path)[name]
    assert expected["first_step"] == 3
    assert_same(resume(name.partition(".")[0], tmp_path / name), expected, 1e-10)


@pytest.mark.parametrize("release", STORED_RELEASES)
def test_a_saved_head_loads(tmp_path, release):
    head = Head(*unpack(FIXTURES / release / "loops.tar.xz", tmp_path)["head"])
    assert pickle.loads((tmp_path / "head.pickle").read_bytes()) == head
    with torch.serialization.safe_globals([Head]):
        assert torch.load(tmp_path / "head.pt", weights_only=True) == {"head": head}


@pytest.mark.parametrize("loop", LOOPS)
def test_state_dicts_have_a_version_and_a_newer_one_is_refused(tmp_path, loop):
    states, _, _ = train(loop, 3)
    ours = [name for name in states if name != "model"]
    assert [states[name]["format_version"] for name in ours] == [1] * len(ours)
    torch.save(states, tmp_path / "today.pt")
    assert resume(loop, tmp_path / "today.pt")["weights"] == train(loop, 6)[2]["weights"]
    torch.save({ours[-1]: {**states[ours[-1]], "format_version": 2}}, tmp_path / "newer.pt")
    with pytest.raises(FormatError, match=r"(Manager|DiLoCo|LocalSGD).* has format version 2.* up to 1"):
        resume(loop, tmp_path / "newer.pt")


def test_versioned_state_dicts_go_through_a_distributed_checkpoint(tmp_path):
    dcp.save(train("local_sgd", 3)[0], checkpoint_id=tmp_path, no_dist=True)
    assert resume("local_sgd", tmp_path) == train("local_sgd", 6)[2] | {"first_step": 3}


@pytest.mark.parametrize("release", stored_since("0.3.0"))
def test_the_metrics_ledger_in_a_titan_checkpoint_loads_completely(tmp_path, release):
    """A run reads it only in the folder that it was written to, so the continuations below do not."""
    unpack(FIXTURES / release / "titan04_plain.tar.xz", tmp_path)
    state = {"train_state.torchft_plus": ""}
    dcp.load(state, checkpoint_id=tmp_path / "dump/checkpoint/step-4", no_dist=True)
    stored = json.loads(state["train_state.torchft_plus"])["metrics"]["ledger"]
    assert stored and stored.items() <= asdict(RunStatistics(**stored)).items()


def test_a_titan_checkpoint_has_a_version():
    assert json.loads(SavedHead(4, 1).to_text())["format_version"] == 1


@pytest.mark.parametrize("found", [0, -1, True, 1.5, "2", [1]])
def test_a_version_that_is_not_a_positive_integer_is_refused(found):
    with pytest.raises(FormatError, match="the store is damaged"):
        check_format("the store", found, 3)


def continue_titan(folder, *overrides):
    process = Forked(
        [stored_state.__file__, "--titan", str(folder), *overrides], os.environ, folder / "log", TITAN
    )
    try:
        return process.wait(200)
    finally:
        process.kill()


def assert_titan_continues(archive, folder):
    expected = unpack(archive, folder)
    assert len(expected["losses"]) == 4
    assert continue_titan(folder, stored_state.ELASTIC) == 0, (folder / "log").read_text()
    assert_same(json.loads((folder / "observed.json").read_text()), expected, 1e-3)


def titan_cases(prefix, releases):
    return [
        case
        for mode in stored_state.TITAN_MODES
        for case in one_of_each_form(releases, f"{prefix}_{mode}.tar.xz", "dump", mode)
    ]


if has_titan("0.2"):

    @pytest.mark.titan
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize(("release", "mode"), titan_cases("titan02", stored_since("0.3.0")))
    def test_titan_0_2_continues_as_in_the_release(tmp_path, release, mode):
        assert_titan_continues(FIXTURES / release / f"titan02_{mode}.tar.xz", tmp_path)


if has_titan("0.4") or has_titan("0.5"):
    # One release shows that torchtitan 0.5 continues from the checkpoints of 0.4.
    RELEASES_ON_0_4 = stored_since("0.3.0") if has_titan("0.4") else STORED_RELEASES[-1:]

    @pytest.mark.titan
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize(("release", "mode"), titan_cases("titan04", RELEASES_ON_0_4))
    def test_titan_0_4_continues_as_in_the_release(tmp_path, release, mode):
        assert_titan_continues(FIXTURES / release / f"titan04_{mode}.tar.xz", tmp_path)

    @pytest.mark.titan
    @pytest.mark.timeout(300)
    def test_an_elastic_titan_run_resumes_whole_with_its_own_run_file(tmp_path):
        """Its second group was always absent. The batch is now constant, so each step also has that group's next batch."""
        expected = unpack(FIXTURES / "0.7.0/titan04_plain.tar.xz", tmp_path)
        assert continue_titan(tmp_path, "--checkpoint.no_last_save_model_only") == 0, (
            tmp_path / "log"
        ).read_text()
        losses = json.loads((tmp_path / "observed.json").read_text())["losses"]
        assert len(losses) == 8 and 2 * losses[0] == pytest.approx(expected["losses"][0], abs=1e-3)
        positions = [
            saved_head_in(str(tmp_path / f"dump/checkpoint/step-{step}")).positions for step in (4, 8)
        ]
        assert positions == [{"0": 4}, {"0": 8, "1": 4}]
        assert "does not repeat" not in (tmp_path / "log").read_text()


if has_titan("0.5"):

    @pytest.mark.titan
    @pytest.mark.long
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize(("release", "mode"), titan_cases("titan05", stored_since("0.5.0")))
    def test_titan_0_5_continues_as_in_the_release(tmp_path, release, mode):
        assert_titan_continues(FIXTURES / release / f"titan05_{mode}.tar.xz", tmp_path)


TITAN_IN_CI = {("5e2441e", "diloco"), ("bf1a26e", "plain"), ("0.2.0", "diloco")}

if has_titan("0.3"):  # It wrote the fixtures, and torchtitan's own entries differ between its versions.

    @pytest.mark.titan
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize(
        ("release", "mode"),
        [
            pytest.param(*case.values, marks=[] if case.values in TITAN_IN_CI else [pytest.mark.long])
            for case in titan_cases("titan", STORED_RELEASES)
        ],
    )
    def test_titan_continues_as_in_the_release(tmp_path, release, mode):
        assert_titan_continues(FIXTURES / release / f"titan_{mode}.tar.xz", tmp_path)

    @pytest.mark.titan
    @pytest.mark.timeout(300)
    def test_titan_refuses_a_newer_checkpoint_with_status_2(tmp_path):
        unpack(FIXTURES / "bf1a26e" / "titan_plain.tar.xz", tmp_path)
        (file,) = tmp_path.glob("dump/checkpoint/step-4/*.distcp")
        file.write_bytes(file.read_bytes().replace(b'"steps_per_commit": 1', b'"format_version":   9'))
        assert continue_titan(tmp_path) == 2
        refusal = (tmp_path / "log").read_text().partition("torchft-plus: training cannot resume")[2]
        assert "step-4" in refusal
        assert "format version 9" in refusal
