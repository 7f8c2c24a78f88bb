"""One live launch writes a checkpoint folder. The clock is the test's, and a heartbeat is a call of ``_turn``."""

import errno
import os
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import fsspec
import pytest

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.folders import holders, owner
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.job.folders.history import Checkpoint, History
from torchft_plus.core.manager.job.folders.owner import FolderInUse, FolderOwner
from torchft_plus.core.manager.job.saves.storage import LocalStorage, RemoteStorage
from torchft_plus.core.manager.settings import Settings


def holder(launch, group=0, **more):
    """Without a launcher, each group has a token of its own."""
    values = {"instance": launch, "host": f"{launch}-host", "pid": 7} | more
    return ClaimHolder(f"replica_{group}", f"{launch}{group}", "job", f"{launch}:1", **values)


class Folder:
    def __init__(self, storage, root):
        self.storage, self.root = storage, root
        self.now_s = 0.0
        self.alive = []
        self.losses = []
        self.made = []

    def sleep(self, seconds):
        self.now_s += seconds
        for group in self.alive:
            if self.now_s % 10 == 0:
                group._turn(is_heartbeat=True)

    def group(self, holder):
        self.made.append(FolderOwner(self.storage, self.root, holder, self.losses.append))
        return self.made[-1]

    def launch(self, holder):
        """Return a group that has acquired the folder, and how long that took."""
        group, began_s = self.group(holder), self.now_s
        group.acquire()
        self.alive.append(group)
        return group, self.now_s - began_s

    def names(self):
        return sorted(self.storage.names(f"{self.root}/.torchft_plus/owner"))


@pytest.fixture(params=["disk", "fsspec"])
def folder(request, tmp_path, monkeypatch):
    storage = LocalStorage() if request.param == "disk" else RemoteStorage(fsspec.filesystem("memory"))
    made = Folder(storage, str(tmp_path))
    monkeypatch.setattr(owner, "time", SimpleNamespace(monotonic=lambda: made.now_s, sleep=made.sleep))
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 3600)
    yield made
    for group in made.made:
        group.release()


def test_a_second_launch_is_refused_with_the_owners_name_and_changes_nothing(folder):
    first, _ = folder.launch(holder("first"))
    with pytest.raises(
        FolderInUse, match=r"first:1, process 7 on first-host.*torchft-plus stop.*another folder"
    ):
        folder.launch(holder("second"))
    assert folder.now_s == 10 and folder.names() == ["first0-replica_0.json"]
    assert first.check() and not folder.losses


def test_the_groups_of_a_launch_share_the_folder_however_they_spell_their_lighthouse(folder):
    first, _ = folder.launch(holder("first"))
    other, waited_s = folder.launch(replace(holder("first", 1), lighthouse="localhost:1", is_loopback=True))
    assert waited_s == 0 and first.check() and other.check()


def test_a_loopback_address_on_another_machine_is_another_lighthouse():
    first = replace(holder("first"), lighthouse="localhost:1", is_loopback=True, machine="a")
    restarted = replace(first, token="other", instance="other")
    assert first.trains_with(restarted) and not first.trains_with(replace(restarted, machine="b"))


def test_after_a_clean_stop_the_next_launch_does_not_wait_even_if_a_group_had_died(folder):
    first, _ = folder.launch(holder("first"))
    folder.launch(holder("first", 1))
    assert first.check()
    folder.alive.clear()
    cut_off = f"{folder.root}/.torchft_plus/owner/.{holder('first').token}-replica_2.json.0123.partial"
    folder.storage.write_record(cut_off, b"")
    first.release(whole_launch=True)
    assert folder.storage.names(folder.root) == [] and folder.launch(holder("second"))[1] == 0


@pytest.mark.parametrize("successor_has_ended", [False, True])
def test_a_silent_owner_is_replaced_within_a_minute_and_ends_if_it_wakes(folder, successor_has_ended):
    paused, _ = folder.launch(holder("z-first"))
    folder.alive.clear()
    second, waited_s = folder.launch(holder("second"))
    assert 30 < waited_s < 60 and folder.launch(holder("second", 1))[1] == 0
    if successor_has_ended:
        for group in folder.alive:
            group.release()
    assert not paused.check() and not paused.check()
    assert len(folder.losses) == 1 and "ends without saving" in folder.losses[0]
    assert not second.is_ousted and "z-first0-replica_0.json" not in folder.names()


def test_a_requeued_job_supersedes_its_live_predecessor_once_that_has_noticed(folder):
    stale, _ = folder.launch(holder("z-stale", chain="7", succession=(7, 0)))
    requeued, waited_s = folder.launch(holder("requeued", chain="7", succession=(7, 1)))
    assert waited_s == 10 and requeued.check() and not stale.check()
    with pytest.raises(FolderInUse, match="SLURM job 7"):
        folder.launch(holder("z-stale", 1, chain="7", succession=(7, 0)))
    with pytest.raises(FolderInUse):
        folder.launch(holder("other", chain="8", succession=(8, 0)))


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_of_two_launches_that_both_found_the_folder_free_one_remains(folder, order):
    groups = {name: folder.group(holder(name)) for name in "ab"}
    for group in groups.values():
        group._turn(is_heartbeat=False)
    for name in order * 4:
        groups[name]._turn(is_heartbeat=True)
    assert [group.check() for group in groups.values()] == [False, True]


def test_an_owner_that_has_died_on_this_machine_is_replaced_at_once(folder):
    settings = Settings.resolve(min_replica_size=1, lighthouse_address="127.0.0.1:1", replica_id="replica_0")
    own = holders.holder_of(settings)
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as child:
        dead = replace(own, token="dead", job_id="dead", pid=child.pid, started=holders._stat(child.pid)[19])
        folder.launch(dead)
        assert not holders.has_ended(dead)
        folder.alive.clear()
        child.kill()
    assert folder.launch(own)[1] == 0 and len(folder.names()) == 1


@pytest.mark.parametrize("failing", ["write_record", "names"])
def test_a_failing_storage_refuses_no_launch(folder, monkeypatch, failing):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(folder.storage, failing, fail)
    group, _ = folder.launch(holder("first"))
    assert group.check() == (failing == "write_record") and not folder.losses


@pytest.mark.parametrize("content", [b"", b"[]", b'{"format_version": 1, "holder": {}}', b"[" * 60_000])
def test_a_damaged_claim_blocks_nothing(folder, content):
    folder.storage.write_record(f"{folder.root}/.torchft_plus/owner/old.json", content)
    assert folder.launch(holder("first"))[1] == 0


def test_each_lighthouse_has_an_instance_of_its_own():
    def instance(address):
        settings = Settings.resolve(min_replica_size=1, lighthouse_address=address, replica_id="replica_0")
        return holders.lighthouse_instance(settings)

    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1) as first:
        with LighthouseServer(bind="127.0.0.1:0", min_replicas=1) as second:
            address = second.address()
            assert "" != instance(address) != instance(first.address())
        assert instance(first.address()) == instance(first.address()) and instance(address) == ""


def test_returning_to_a_discarded_checkpoint_revives_what_led_to_it():
    four, eight, eleven, new_six = (Checkpoint(step, "a") for step in (4, 8, 11, 6))
    found = [four, eight, eleven]
    back = History().continued_from(four, found)
    assert back.current([*found, new_six]) == [four, new_six]
    assert back.continued_from(eight, [*found, new_six]).current([*found, new_six]) == [four, eight]
    assert back.continued_from(eleven, [eight, eleven, new_six]).current([*found, new_six]) == found
