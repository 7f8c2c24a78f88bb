"""Writes a release's small records: the checkpoint backup, a run's own saves, the notes in an autosave folder, and a
result of verify.

PYTHONPATH=CHECKOUT python tests/compat/stored_records.py tests/compat/fixtures/RELEASE
"""

import json
import os
import sys
from pathlib import Path
from unittest import mock

from stored_state import pack

from lighthouse.common.messages import Head
from lighthouse.history.event import Event
from lighthouse.history.programs import Programs
from torchft_plus.core.launch.compared.results import Finding, Results
from torchft_plus.core.manager.job.resuming.named_start import OwnSaves
from torchft_plus.core.process.checkpoint_backup import CheckpointBackup
from torchft_plus.scripting.autosave.guards import mark_suspect
from torchft_plus.scripting.autosave.sharing import Sharing
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.tools.runs.run import load_for_launch

CHAIN = {"TORCHFT_PLUS_CHAIN": "7", "TORCHFT_PLUS_OWN_SAVES": "own-saves-7"}
NAMED = "/data/step-2"
SAVES = {"/data/step-6": Head(6, 1), "/data/step-4": Head(4, 1)}


def write_records():
    """A starting script has just removed out/last.pt."""
    checkpoint = Path("out/last.pt")
    checkpoint.parent.mkdir()
    checkpoint.write_text("weights")
    backup = CheckpointBackup(Path("shelter"))
    backup.note(str(checkpoint), 4)
    backup.open("first")
    checkpoint.unlink()
    with mock.patch.dict(os.environ, CHAIN):
        for path, head in SAVES.items():
            OwnSaves(NAMED, "replica_0").add(path, head)
    Path("expected.json").write_text(json.dumps({str(checkpoint): "weights"}))


def write_autosave_notes():
    """These files belong into the folder of autosave.tar.xz."""
    folder = RankFolder("autosave/torchft-plus-autosave", 0)
    role = mock.Mock(members=("a", "b"))
    job = mock.Mock(
        role=role, writer=mock.Mock(role=role)
    )  # 0.6.0 reads the first, and later releases the second.
    sharing = Sharing(job, folder)
    sharing.offer()
    sharing._writing.result(60)
    reason = "the gradients were not finite"
    mark_suspect(folder, reason)
    Path("expected.json").write_text(json.dumps(reason))


def results_of_project():
    """Return the results of a command. Their file's name is a digest of that command and of its folder."""
    Path("run.toml").write_text('launch.command = ["python", "train.py"]')
    results = Results(load_for_launch(Path("run.toml"), []))
    results.folder = "/project"
    return results


def write_comparison():
    parts = {"train.py": "1", "package torch": "2.9"}
    programs = Programs()
    programs.add(Event("replica_0", 0, 1.0, "program", fields={"parts": parts, "version": 0}))
    with mock.patch.dict(os.environ, XDG_STATE_HOME="state"):
        assert results_of_project().store(Finding.DIFFERENT, "verify", programs) == []
    Path("expected.json").write_text(json.dumps(parts))


if __name__ == "__main__":
    pack(Path(sys.argv[1]).resolve() / "records.tar.xz", write_records)
    pack(Path(sys.argv[1]).resolve() / "autosave_notes.tar.xz", write_autosave_notes)
    pack(Path(sys.argv[1]).resolve() / "comparison.tar.xz", write_comparison)
