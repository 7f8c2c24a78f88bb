"""The records that a release has kept about its saves and comparisons still have their effect."""

import json
import os
from pathlib import Path
from unittest import mock

import pytest
import stored_autosave
from stored_records import CHAIN, NAMED, SAVES, results_of_project
from stored_state import unpack
from support.releases import stored_since
from test_stored_autosave import unpack as unpack_autosave

from lighthouse.history.programs import Programs
from torchft_plus import SettingsError
from torchft_plus.core.launch.compared.comparison_status import comparison_status
from torchft_plus.core.launch.compared.results import Finding
from torchft_plus.core.manager.job.resuming.named_start import OwnSaves
from torchft_plus.core.process.checkpoint_backup import CheckpointBackup
from torchft_plus.tools.runs.run import load_for_launch

FIXTURES = Path(__file__).with_name("fixtures")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("release", stored_since("0.5.0"))
def test_the_shelter_puts_a_checkpoint_back(tmp_path, release):
    expected = unpack(FIXTURES / release / "records.tar.xz", tmp_path)
    restored = CheckpointBackup(Path("shelter")).close("first").restored
    assert {path: Path(path).read_text() for path in restored} == expected


@pytest.mark.parametrize("release", stored_since("0.5.0"))
def test_the_next_job_of_a_chain_finds_the_saves_of_the_last(tmp_path, release):
    unpack(FIXTURES / release / "records.tar.xz", tmp_path)
    with mock.patch.dict(os.environ, CHAIN):
        assert OwnSaves(NAMED, "replica_1").newest(SAVES.get) == list(SAVES)


@pytest.mark.parametrize("release", stored_since("0.5.0"))
def test_the_list_beside_the_checkpoints_keeps_its_place_and_format(tmp_path, monkeypatch, release):
    unpack(FIXTURES / release / "records.tar.xz", tmp_path)
    os.renames("own-saves-7", "out/.torchft_plus/own-saves/fb3658dd9b84")
    monkeypatch.setenv("TORCHFT_PLUS_RUN_ID", "7")
    assert OwnSaves(NAMED, "replica_1", ["out"]).newest(SAVES.get) == list(SAVES)


@pytest.mark.parametrize("release", stored_since("0.6.0"))
def test_a_launch_knows_that_verify_has_found_a_difference(tmp_path, monkeypatch, release):
    parts = unpack(FIXTURES / release / "comparison.tar.xz", tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    results = results_of_project()
    result = results.last()
    assert result.finding is Finding.DIFFERENT
    assert result.rank_parts == parts
    run = load_for_launch(Path("run.toml"), [])
    status = comparison_status(run, results.folder, results.launcher_parts, result, Programs())
    assert f"{result.source} found a difference" in status.text


@pytest.mark.parametrize("release", stored_since("0.4.0"))
def test_a_suspect_autosave_is_refused_until_its_note_is_removed(tmp_path, monkeypatch, release):
    expected = unpack_autosave(FIXTURES / release / "autosave.tar.xz", tmp_path)
    reason = unpack(FIXTURES / release / "autosave_notes.tar.xz", tmp_path)
    assert list(tmp_path.rglob("marker-*"))
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setattr("sys.argv", ["stored_autosave.py", "job"])
    with pytest.raises(SettingsError, match=reason):
        stored_autosave.job()
    next(tmp_path.rglob("suspect.json")).unlink()
    stored_autosave.job()
    observed = json.loads(Path("observed.json").read_text())
    assert observed["steps"][0] == stored_autosave.SAVED_STEP
    assert observed["weights"] == pytest.approx(expected["weights"], abs=1e-10)
