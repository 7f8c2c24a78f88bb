"""What a release has kept in a checkpoint folder beside the checkpoints still has its effect."""

from pathlib import Path

import pytest
import stored_folders as stored
from stored_state import unpack
from support.releases import stored_since

from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.process import deadlines
from torchft_plus.titan.metrics.handover import Row
from torchft_plus.titan.training.checkpoint import KEY, READERS, SavedHead
from torchft_plus.titan.training.checkpoint_origin import texts_in
from torchft_plus.titan.training.data import lag_of
from torchft_plus.titan.training.other_layout import RankEntry, SavedRanks
from torchft_plus.titan.training.step_folder import StepFolder, Steps

FIXTURES = Path(__file__).with_name("fixtures")
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


@pytest.fixture(autouse=True, params=stored_since("0.7.0"))
def expected(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return unpack(FIXTURES / request.param / "folders.tar.xz", tmp_path)


def test_a_script_resumes_from_its_previous_file_and_keeps_the_discarded_checkpoint(expected):
    assert not list(Path("script").glob("step-3-*/rank-*"))
    assert (expected["first_step"], expected["steps"]) == (3, [4, 5])
    observed = stored.continue_script("script")
    assert observed == {name: pytest.approx(value, abs=1e-10) for name, value in expected.items()}


def test_titan_finds_the_checkpoint_that_is_aside_and_skips_the_discarded_one():
    steps = StepFolder(stored.port_of("titan")).steps()
    assert steps == Steps(current=[5, 4, 2], discarded=[6], aside=[5])


def test_a_claim_loads_completely(tmp_path):
    files = ClaimFiles(LocalStorage(), str(tmp_path / "claimed"), "owner")
    (name,), generation = files.listing()
    claim = files.read(name)
    assert (claim.holder, claim.generation, generation) == (stored.HOLDER, 2, 2)


def test_a_launch_and_a_leaving_group_wait_for_the_claims(monkeypatch, caplog):
    second = ClaimHolder("replica_0", "ba9876543210", "second", "localhost:29510")
    monkeypatch.setattr(holders, "holder_of", lambda _: second)
    monkeypatch.setattr(holders, "lighthouse_instance", lambda _: "")
    monkeypatch.setattr(deadlines, "SILENT_OWNER_S", 0.2)
    keeper = stored.keeper_of("claimed")
    try:
        keeper.owner.acquire()
        assert keeper.await_turn(**stored.LEAVING_AT, timeout_s=60)
    finally:
        keeper.end_turn()
        keeper.owner.release()
    assert caplog.text.count("process 4242 on node1) has a claim") == 2


def test_a_run_that_has_changed_its_layout_changes_it_back():
    keys = [f"train_state.{KEY}", f"train_state.{READERS}0"]
    texts = texts_in("regrouped", keys)
    head = SavedHead.from_text(texts[keys[0]])
    assert head.virtual_groups == 1
    ranks = SavedRanks("regrouped", head, 0, RankEntry.from_text(texts[keys[1]]))
    head, entry = ranks.converted(head, stored.TWO_GROUPS)
    read = {name: position - lag_of(name, entry.readers) for name, position in head.positions.items()}
    assert read == stored.POSITIONS
    assert stored.READER_STATES.items() <= entry.readers.items()
    assert [Row(*row) for row in entry.metric_rows] == [stored.METRIC_ROW]
