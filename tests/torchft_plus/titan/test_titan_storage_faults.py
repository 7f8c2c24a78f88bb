"""The table of ``storage_faults`` against torchtitan's checkpoints."""

import pytest
from in_process import saving
from support.storage_faults import PEERS, Checkpoints, play_fault  # noqa: F401 - A fixture.

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.4", "0.5")]


class OfTitan(Checkpoints):
    def __init__(self, folder, job):
        super().__init__(folder)
        self._job = job

    def train(self):
        attempts = self._job.train(2, saving(1)).attempts
        self.weights = {attempt.after.step: attempt.after.weights for attempt in attempts}

    def files(self, step):
        return list(self.folder.glob(f"step-{step}/*.distcp"))

    def marks(self, step):
        return [self.folder / f"step-{step}/.metadata"]

    def start(self, before_load):
        group = self._job.build(2, saving(1))
        before_load()
        group.engine.load_checkpoint()
        return group.state.weights if group.manager._runtime.has_state else PEERS


def test_torchtitan(play_fault, job, tmp_path):  # noqa: F811
    play_fault(OfTitan(tmp_path / "dump/checkpoint", job))
