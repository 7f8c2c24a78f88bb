"""The events from which the verdict knows a script's checkpoints."""

import pytest
from fsspec.implementations.memory import MemoryFileSystem
from support.checkpoint_jobs import lone_job

from torchft_plus.core.manager.job.services import job_of

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def test_a_save_logs_its_url_and_a_load_the_damaged_one(monkeypatch):
    monkeypatch.setattr(MemoryFileSystem, "store", {})
    monkeypatch.setattr(MemoryFileSystem, "pseudo_dirs", [""])
    events = {}
    with lone_job() as job:
        job_of(job.manager).events.listeners.append(events.__setitem__)
        job.train(4, "memory://bucket/run")
    newest = events["saved"]["path"]
    files = MemoryFileSystem()
    assert newest.startswith("memory://") and "/step-4-" in newest
    for file in files.find(newest):
        files.pipe_file(file, b"")
    with lone_job() as job:
        job_of(job.manager).events.listeners.append(events.__setitem__)
        job.manager.load_checkpoint("memory://bucket/run")
    assert events["unusable"]["checkpoint"].startswith(f"{newest}/")
