"""One live launch writes a checkpoint folder. The clock is the test's, and a heartbeat is a call of ``_turn``."""

import contextlib
import errno
import os
import shutil
import socket
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import fsspec
import pytest

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.folders import claim_port, holders, owner
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles
from torchft_plus.core.manager.job.folders.claims import Claim, ClaimHolder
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

    def group(self, holder, storage=None):
        self.made.append(FolderOwner(storage or self.storage, self.root, holder, self.losses.append))
        return self.made[-1]

    def launch(self, holder, storage=None):
        """Return a group that has acquired the folder, and how long that took."""
        group, began_s = self.group(holder, storage), self.now_s
        group.acquire()
        self.alive.append(group)
        return group, self.now_s - began_s

    def names(self):
        return sorted(self.storage.names(f"{self.root}/.torchft_plus/owner"))


class Cached:
    """A host's view of the storage, in which what it has read stays the same until it writes that file or ``expire``."""

    def __init__(self, storage):
        self._storage = storage
        self._known = {}
        self.expire = self._known.clear
        self.lists_after_writes = False

    def __getattr__(self, name):
        return getattr(self._storage, name)

    def names(self, folder):
        return self._known.setdefault(folder, self._storage.names(folder))

    def read_record(self, path, max_bytes):
        return self._known.setdefault(path, self._storage.read_record(path, max_bytes))

    def write_record(self, path, data, sync=False):
        self._known.pop(path, None)
        if self.lists_after_writes:
            self._known.pop(os.path.dirname(path), None)
        self._storage.write_record(path, data, sync)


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


def test_an_owner_that_answers_keeps_the_folder_although_its_claim_never_changes(folder):
    first, _ = folder.launch(holder("first", ip="127.0.0.1"))
    with pytest.raises(FolderInUse, match="first-host"):
        folder.launch(holder("second"), Cached(folder.storage))
    assert folder.now_s < 10 and folder.names() == ["first0-replica_0.json"]
    assert first.check() and not folder.losses


def test_a_copy_of_a_live_owners_folder_is_taken_over(folder):
    original = folder.root = f"{folder.root}/original"
    first, _ = folder.launch(holder("first", ip="127.0.0.1"))
    claim = ".torchft_plus/owner/first0-replica_0.json"
    folder.root = f"{original}-copy"
    folder.storage.write_record(
        f"{folder.root}/{claim}", folder.storage.read_record(f"{original}/{claim}", 9999)
    )
    second, _ = folder.launch(holder("second"))
    assert first.check() and second.check() and not folder.losses


@pytest.mark.parametrize("folder", ["disk"], indirect=True)
@pytest.mark.parametrize("original", ["the same", "not visible", "on another mount"])
def test_an_owner_keeps_what_may_be_its_folder_under_another_path(folder, tmp_path, monkeypatch, original):
    def stat(path, real=os.stat, **options):
        if not str(path).startswith(str(tmp_path / "a")):
            return real(path, **options)
        if original == "not visible":
            raise FileNotFoundError(path)
        return SimpleNamespace(st_dev=-1, st_ino=-1)

    folder.root = str(tmp_path / "a")
    folder.launch(holder("first", ip="127.0.0.1"))
    folder.alive.clear()
    folder.root = str(tmp_path / "b")
    with monkeypatch.context() as patch:
        if original == "the same":
            (tmp_path / "b").mkdir()
            (tmp_path / "b/.torchft_plus").symlink_to(tmp_path / "a/.torchft_plus")
        else:
            shutil.copytree(tmp_path / "a", tmp_path / "b")
            patch.setattr(os, "stat", stat)
        with pytest.raises(FolderInUse, match=r"/a on first-host: .* remove \S*/b/.torchft_plus/owner$"):
            folder.launch(holder("second"))


@pytest.mark.parametrize("at_its_port", ["nothing", "a frozen process", "another launch"])
def test_only_the_holders_own_answer_keeps_a_silent_claim(folder, monkeypatch, at_its_port):
    monkeypatch.setattr(claim_port, "_ANSWER_S", 0.2 if at_its_port == "another launch" else 0.001)
    stranger = claim_port.ClaimPort(holder("stranger", ip="127.0.0.1"))
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        ports = {"nothing": 1, "a frozen process": frozen.getsockname()[1], "another launch": stranger.number}
        dead = holder("first", ip="127.0.0.1", port=ports[at_its_port])
        ClaimFiles(folder.storage, folder.root, "owner").write(Claim(dead, 1, 1))
        assert 30 < folder.launch(holder("second"))[1] < 60
    stranger.close()


def test_a_claims_port_answers_only_a_reader_of_the_claim():
    own = holder("first", ip="127.0.0.1")
    port = claim_port.ClaimPort(own)
    address = ("127.0.0.1", port.number)
    with socket.create_connection(address), socket.create_connection(address) as stranger:
        stranger.sendall(bytes(32))
        assert stranger.recv(32) == b""
        # The client that says nothing does not hold the port up.
        assert claim_port.answers(holder("first", ip="127.0.0.1", port=port.number))
    port.close()


def test_a_claim_that_was_released_but_is_still_cached_is_not_answered_for(folder):
    first, _ = folder.launch(holder("first", ip="127.0.0.1"))
    cached = Cached(folder.storage)
    files = ClaimFiles(cached, folder.root, "owner")
    assert claim_port.answers(files.read(*files.listing()[0]).holder)
    folder.alive.clear()
    first.release()
    assert 30 < folder.launch(holder("second"), cached)[1] < 60


@pytest.mark.parametrize("cache_shows", ["an old heartbeat", "no claim"])
@pytest.mark.parametrize("second", ["a-second", "z-second"])
def test_an_owner_that_was_only_hidden_keeps_the_folder(folder, cache_shows, second):
    cached = Cached(folder.storage)
    if cache_shows == "no claim":
        ClaimFiles(cached, folder.root, "owner").listing()
    owners = [folder.launch(holder("first", group, since_s=1 + 2 * group))[0] for group in range(2)]
    newcomer, _ = folder.launch(holder(second, since_s=2), cached)
    for _ in range(60):
        cached.expire()
        folder.sleep(0.5)
    assert newcomer.is_ousted and all(group.check() for group in owners)


def test_an_old_stall_does_not_cost_a_hidden_owner_the_folder(folder):
    first, _ = folder.launch(holder("first", since_s=1))
    folder.sleep(50)
    for _ in range(70):
        folder.sleep(10)
    cached = Cached(folder.storage)
    newcomer, _ = folder.launch(holder("second", since_s=2), cached)
    for _ in range(60):
        cached.expire()
        folder.sleep(0.5)
    assert newcomer.is_ousted and first.check()


def test_a_paused_owner_does_not_trust_its_cache_when_it_wakes(folder):
    cached = Cached(folder.storage)
    cached.lists_after_writes = True
    paused, _ = folder.launch(holder("first", since_s=1), cached)
    folder.alive.clear()
    second, _ = folder.launch(holder("second", since_s=2))
    assert not paused.check() and paused.is_ousted and second.check()


def test_an_owner_that_could_not_write_its_heartbeats_gives_way(folder):
    full = Cached(folder.storage)
    first, _ = folder.launch(holder("first", since_s=1), full)
    full.write_record = mock.Mock(side_effect=OSError(errno.EDQUOT, "full"))
    second, _ = folder.launch(holder("second", since_s=2))
    full.expire()
    assert not first.check() and second.check()


@pytest.mark.parametrize("errors", [1, 1000])
def test_a_claim_that_cannot_be_read_is_not_taken_for_absent(folder, errors):
    first, _ = folder.launch(holder("first", ip="127.0.0.1"))
    failing = Cached(folder.storage)
    claim = folder.storage.read_record(f"{folder.root}/.torchft_plus/owner/{folder.names()[0]}", 1 << 16)
    failing.read_record = mock.Mock(side_effect=[OSError(errno.EIO, "failed")] * errors + [claim] * 9)
    second = folder.group(holder("second"), failing)
    with pytest.raises(FolderInUse) if errors == 1 else contextlib.nullcontext():
        second.acquire()
    assert not second.check() and not second.is_certain
    assert folder.names() == ["first0-replica_0.json"] and first.check()


def test_a_claim_is_certain_without_a_request_only_after_a_recent_heartbeat(folder):
    first, _ = folder.launch(holder("first"))
    assert first.is_certain
    folder.now_s += 50
    assert not first.is_certain
    first._turn(is_heartbeat=True)
    assert first.is_certain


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
    assert len(folder.losses) == 1 and "has taken over" in folder.losses[0]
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
