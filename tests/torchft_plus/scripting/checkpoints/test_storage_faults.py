"""The table of ``storage_faults`` against ``save_checkpoint`` and the autosave."""

import pytest
from support.checkpoint_jobs import lone_job
from support.storage_faults import Checkpoints, loaded_by, play_fault, weights_in  # noqa: F401 - A fixture.

from torchft_plus.core.manager.job.services import job_of
from torchft_plus.scripting.autosave.autosave import autosave_of

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


class OfScript(Checkpoints):
    unused_requests = ("stat",)

    def train(self):
        with lone_job() as job:
            for step in (2, 4):
                job.train(step, self.folder)
                self.weights[step] = weights_in(job.net)

    def files(self, step):
        return list(self.folder.rglob(f"step-{step}-*/rank-0.safetensors"))

    def start(self, before_load):
        with lone_job() as job:
            before_load()
            job.manager.load_checkpoint(self.folder)
            return loaded_by(job.manager, job.net)


class OfAutosave(OfScript):
    unused_requests = ()

    def train(self):
        with lone_job() as job:
            for step in (2, 4):
                job.train(step - 1)
                autosave_of(job.manager).hasten()
                job.train(step)
                self.weights[step] = weights_in(job.net)
                job.train(step + 1)
                job_of(job.manager).saves.checkpoints.await_background()

    def start(self, before_load):
        with lone_job() as job:
            before_load()
            job.manager._first_start()  # A whole step would wait for the peers.
            return loaded_by(job.manager, job.net)


@pytest.mark.variants(ci=4)
def test_save_checkpoint(play_fault, tmp_path):  # noqa: F811
    play_fault(OfScript(tmp_path / "out"))


@pytest.mark.variants(ci=2)
def test_autosave(play_fault, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", str(tmp_path / "out"))
    play_fault(OfAutosave(tmp_path / "out"))
