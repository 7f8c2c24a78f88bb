"""The thread that makes a scheduler's calls harmless to repeat."""

import threading

import pytest
from support.launching import eventually

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends import scheduler_thread
from torchft_plus.core.launch.backends.scheduler_thread import SchedulerThread
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus

JOB = ("a", "b")


class Scheduler:
    def __init__(self):
        self.calls = []
        self.statuses = {}
        self.answers = threading.Event()
        self.answers.set()
        self.times_out = False
        self.is_waiting = False

    def look(self):
        self.is_waiting = not self.answers.is_set()
        assert self.answers.wait(60)
        return self.statuses

    def submit(self, allocation):
        self.calls.append("submit")
        self.statuses = dict.fromkeys(
            allocation, HostStatus(HostPhase.RUNNING, instance=str(len(self.calls)))
        )
        if self.times_out:
            raise ConfigError("sbatch has timed out")

    def cancel(self, allocation):
        self.calls.append("cancel")
        self.statuses = {}


@pytest.fixture
def parts(monkeypatch):
    monkeypatch.setattr(scheduler_thread, "_ERROR_BACKOFF_S", 0.01)
    scheduler = Scheduler()
    thread = SchedulerThread(scheduler, (JOB,), 0.01)
    yield scheduler, thread
    thread.close()


@pytest.mark.parametrize("times_out", [False, True])
def test_a_request_shows_at_once_and_is_submitted_once(parts, times_out):
    scheduler, thread = parts
    scheduler.times_out = times_out
    assert thread.observe()["a"].phase is HostPhase.RELEASED
    scheduler.answers.clear()
    thread.request(JOB)
    thread.request(JOB)
    assert thread.observe()["b"].phase is HostPhase.QUEUED
    scheduler.answers.set()
    eventually(lambda: thread.observe()["a"].phase is HostPhase.RUNNING)
    thread.request(JOB)
    assert thread.observe()["a"].phase is HostPhase.RUNNING and scheduler.calls == ["submit"]


def test_only_the_named_instance_is_replaced_and_a_release_ends_the_job(parts):
    scheduler, thread = parts
    thread.request(JOB)
    for instance in "13":
        eventually(lambda instance=instance: thread.observe()["a"].instance == instance)
        thread.replace("a", "1")
        thread.replace("b", "1")
    assert thread.observe()["a"].instance == "3"
    thread.release(JOB)
    assert thread.observe()["a"].phase is HostPhase.RELEASED
    eventually(lambda: scheduler.calls == ["submit", "cancel", "submit", "cancel"])


def test_a_job_that_is_requested_right_after_its_release_is_a_new_one(parts):
    scheduler, thread = parts
    thread.request(JOB)
    eventually(lambda: thread.observe()["a"].instance == "1")
    scheduler.answers.clear()
    eventually(lambda: scheduler.is_waiting)
    thread.release(JOB)
    thread.request(JOB)
    scheduler.answers.set()
    eventually(lambda: thread.observe()["a"].phase is HostPhase.RUNNING)
    assert scheduler.calls == ["submit", "cancel", "submit"]


def test_a_call_that_keeps_failing_holds_up_no_other_allocation(monkeypatch):
    class Picky(Scheduler):
        def submit(self, allocation):
            if allocation != JOB:
                raise ConfigError("sbatch has timed out")
            super().submit(allocation)

    monkeypatch.setattr(scheduler_thread, "_ERROR_BACKOFF_S", 0.01)
    thread = SchedulerThread(Picky(), (("c",), JOB), 0.01)
    thread.request(("c",))
    thread.request(JOB)
    eventually(lambda: thread.observe()["a"].phase is HostPhase.RUNNING)
    assert thread.observe()["c"].phase is HostPhase.QUEUED
    thread.close()
