"""What a script's rank tells the launcher about its launch, and leaves beside its checkpoints."""

import sys
from pathlib import Path

import pytest
from support.checkpoint_jobs import lone_job
from support.event_logs import events_in, violations

from torchft_plus.core.launch.lineage.changes import changes_between
from torchft_plus.core.launch.lineage.search import launches_of
from torchft_plus.core.manager.job import launch_notes
from torchft_plus.core.process import provenance
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE


@pytest.fixture
def launch(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(name, steps, *arguments, source="saves", folder="saves"):
        """Return the launch's events by kind."""
        monkeypatch.setattr(launch_notes, "launch_id", lambda: name)
        monkeypatch.setattr(sys, "argv", ["train.py", *arguments])
        monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path / name / "events"))
        with lone_job() as job:
            job.manager.load_checkpoint(source)
            job.train(steps, folder, keep=None)
        found = {one["kind"]: one for one in events_in(Path(name, "events/replica_0.0.jsonl"))}
        for kind in found.keys() & {"configured", "predecessor"}:
            fields = {
                key: found[kind][key]
                for key in found[kind].keys() - {"time", "kind", "process", "log_format"}
            }
            assert violations("replica_0", kind, fields) == []
        return found

    return run


@pytest.mark.parametrize("scheme", ["", "memory://"])
def test_a_rollback_finds_the_note_of_its_checkpoint(launch, tmp_path, scheme):
    saves = f"{scheme}{tmp_path}/saves"
    Path("model.yaml").write_text("dim: 8\nlogin: pl4nted\n")
    first = launch("a1", 2, "--lr", "0.1", "--token", "pl4nted", "model.yaml", source=saves, folder=saves)
    launch("b2", 4, "--lr", "0.5", source=saves, folder=saves)
    Path("model.yaml").write_text("dim: 16\nlogin: pl4nted\n")
    named = f"{saves}/step-2-{first['commit']['quorum_id']}"
    back = launch("c3", 6, "--lr=1e-1", "--token", "other", "model.yaml", source=named, folder=saves)

    assert "pl4nted" not in repr([first, back]) and "predecessor" not in first
    assert (first["configured"]["base_step"], back["configured"]["base_step"]) == (0, 2)
    note = provenance.decoded(back["predecessor"]["note"], "the note")
    now = provenance.Provenance("c3", 0, resolved=back["configured"]["settings"])
    assert (note.id, changes_between(note, now)) == ("a1", ["model.yaml:dim: 8 -> 16"])
    assert [(one.id, one.continues) for one in launches_of(saves)] == [("a1", ""), ("b2", "a1"), ("c3", "a1")]


def test_a_branch_and_a_rehearsal_leave_no_note(launch, monkeypatch):
    launch("a1", 2)
    launch("b2", 4, folder="branch")
    monkeypatch.setenv(REHEARSAL_VARIABLE, "later")
    assert "configured" not in launch("c3", 6)
    assert [one.id for one in launches_of("saves")] == ["a1"]
