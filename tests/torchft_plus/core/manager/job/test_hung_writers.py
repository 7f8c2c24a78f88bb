"""While any group can write, a due checkpoint is written: the role moves on from a writer whose storage fails or hangs."""

import threading
from concurrent.futures import Future
from functools import partial

import pytest
import torch
from test_job_services import FULL, Killed, events, train, two_groups  # noqa: F401

from lighthouse.common import exit_status
from lighthouse.common.messages import Head
from torchft_plus import prepare
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.saves import backlog, storage_watch
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.pb import peer_pb2 as pb

# ruff: noqa: F811


def train_and_save(manager, due, write, steps=12, **options):
    """Save at the ``due`` steps and when a save is missing, as each front end does. ``write`` gets the step too."""
    model = torch.nn.Linear(2, 1)
    torch.nn.init.ones_(model.weight), torch.nn.init.ones_(model.bias)
    wrapped, optimizer = prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
    saves = job_of(manager).saves
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        wrapped(torch.ones(2)).sum().backward()
        optimizer.step()
        if step in due or saves.files.must_save_again:
            saves.run("", partial(write, step), automatic=True, **options)


@pytest.mark.parametrize(
    ("fault", "due", "written"),
    [
        ("a write hangs", range(2, 13, 2), [6, 8, 10, 12]),
        ("a write is slow", range(2, 13, 2), []),
        ("a write is overdue", [2], [7]),
        ("the probe hangs", [2], [6]),
        ("a write fails", [2], [6]),
        ("a background write fails", [2], [6]),
        ("the state cannot be saved", [2], []),
    ],
)
def test_the_other_group_writes_soon_whatever_the_interval(
    two_groups, tmp_path, monkeypatch, fault, due, written
):
    monkeypatch.setattr(backlog, "EARLIER_WRITE_S", 0.1)
    if fault == "a write is overdue":
        monkeypatch.setattr(backlog, "_OVERDUE_AFTER", 0)
        monkeypatch.setattr(ReplicaGroup, "timeout_s", 0)
    hanging = Hanging()
    recovers = hanging.ends

    def script(manager, index):
        steps = []
        hung = Future()

        def write(step, save):
            if index == 1:
                steps.append(step)
            elif fault == "a write fails":
                raise FULL
            elif fault == "the state cannot be saved":
                raise TypeError("cannot pickle")
            else:
                save.background = hung
                if fault == "a background write fails":
                    hung.set_exception(FULL)

        probe = recovers.wait if (index, fault) == (0, "the probe hangs") else None
        storage = hanging if (index, fault) == (0, "a write hangs") else LocalStorage()
        train_and_save(manager, due, write, periodic=True, probe=probe, folder=(storage, str(tmp_path)))
        recovers.set()
        hung.cancel()
        manager.shutdown()
        return steps

    assert two_groups(script) == [[], written]


@pytest.mark.parametrize(("groups", "tries"), [(1, 1), (2, 2), (3, 3), (100, 8)])
def test_a_save_that_fails_everywhere_is_not_tried_for_ever(groups, tries):
    roles = {name: WriterRole(name) for name in (f"replica_{index}" for index in range(groups))}
    quorum = pb.ConfigureCommand(members=roles)
    due = {2}
    tried = []
    for step in range(1, 200):
        bids = {name: role.bid for name, role in roles.items() if role.head and role.bid is not None}
        for name, role in roles.items():
            role.elect(quorum, Head(step, 1), holds_state=True, committed=True, bids=bids)
            if role.must_ask_for_save:
                due.add(step + 2)
            if step in due and role.is_writer_group:
                tried.append(name)
                role.save_failed(step, is_owed=True)
    assert tried == list(roles)[:tries]


class Hanging(LocalStorage):
    """Storage that answers once ``ends`` is set."""

    def __init__(self):
        self.ends = threading.Event()

    def is_file(self, path):
        assert self.ends.wait(60)
        return False


@pytest.fixture
def watch(monkeypatch):
    """Make the watch quick. Return the messages with which processes would have ended, and the hung group's storage."""
    for name, seconds in {"_NEVER_ANSWERED_S": 0.2, "_POLL_S": 0.1, "_PINGS_EVERY_S": 0.05}.items():
        monkeypatch.setattr(storage_watch, name, seconds)
    endings = []
    storage = Hanging()
    monkeypatch.setattr(exit_status, "end_now", lambda message: endings.append(message) or storage.ends.set())
    yield endings, storage
    storage.ends.set()


@pytest.mark.slow
@pytest.mark.parametrize("occasion", ["the last step", "a stop", "a stop during its background write"])
def test_a_final_save_moves_on_from_a_writer_whose_storage_hangs(
    two_groups, tmp_path, watch, monkeypatch, occasion
):
    if "background" in occasion:
        monkeypatch.setattr(ReplicaGroup, "timeout_s", 0.5)
    endings, hanging = watch
    written = []

    def script(manager, index):
        def write(save):
            if index == 0:
                hanging.is_file("")
                raise Killed
            written.append(index)

        def upload(save):
            save.background = Future()
            threading.Thread(
                target=lambda: hanging.is_file("") or save.background.set_exception(FULL)
            ).start()

        train(manager)
        job = job_of(manager)
        folder = (LocalStorage() if index else hanging, str(tmp_path))
        if occasion == "a stop during its background write":
            job.saves.run("", upload, folder=folder)
        if occasion != "the last step":
            assert job.peers.barrier_with_leavers(True)
            job.saves.checkpoints.await_background()
            if endings and index == 0:
                raise Killed
            if not job.saves.checkpoints.must_repeat("", 2) and "background" in occasion:
                return
        job.saves.run("", write, last=occasion == "the last step", folder=folder)

    two_groups(script)
    assert written == [1]
    assert len(endings) == 1 and f"{tmp_path} has not answered on this host" in endings[0]
    assert endings[0] in [event["reason"] for event in events(tmp_path, "fatal")]


def test_a_stop_waits_for_a_background_write_behind_which_requests_queue(two_groups, tmp_path, watch):
    endings, queued = watch

    def script(manager, index):
        def upload(save):
            save.background = Future()
            threading.Timer(1.5, lambda: queued.ends.set() or save.background.set_result(None)).start()

        train(manager)
        job = job_of(manager)
        job.saves.run("", upload, folder=(LocalStorage() if index else queued, str(tmp_path)))
        assert job.peers.barrier_with_leavers(True)
        job.saves.checkpoints.await_background()
        if job.saves.checkpoints.must_repeat("", 2):
            job.saves.run("", lambda save: None)

    two_groups(script)
    assert [event["process"] for event in events(tmp_path, "saved")] == ["replica_0.0"] and not endings


@pytest.mark.parametrize("storage", ["hangs in both groups", "only takes long to write"])
def test_a_writer_keeps_a_final_save_if_no_other_storage_is_better(two_groups, tmp_path, watch, storage):
    endings, hanging = watch
    written = []

    def script(manager, index):
        def write(save):
            hanging.ends.wait(1.5)
            written.append(index)

        train(manager)
        folder = (hanging if storage == "hangs in both groups" else LocalStorage(), str(tmp_path))
        job_of(manager).saves.run("", write, last=True, folder=folder)

    two_groups(script)
    assert written == [0] and not endings
