"""TorchTitan's checkpoint folder has one owner and one history, on a disk and in a bucket. See ``folder_lives``."""

import importlib.util
import itertools
import re
import shutil
import threading
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

if importlib.util.find_spec("torchtitan") is None:
    pytest.skip("needs torchtitan", allow_module_level=True)

import torch
import torch.distributed.checkpoint as dcp
from fsspec.core import url_to_fs
from support.folder_lives import (
    DEATH,
    FULL_DISK,
    LASTING_ERRORS,
    ONE_ERROR,
    RESCUED,
    Format,
    Refused,
    die_at_every_operation_after_going_back,
    fail_at_every_operation_of_a_launch,
    fail_at_every_operation_of_a_save,
    life_of,
    search,
)
from support.lying_storage import Mount, mounted, mounted_by_thread
from support.save_sweep import stamp_of
from test_titan_save_sweep import disk_of, stock_checkpointer, writer  # noqa: F401 - A fixture.

from lighthouse.common.messages import Head
from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.job.folders import owner
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles
from torchft_plus.core.manager.job.folders.claims import Claimant
from torchft_plus.core.manager.job.folders.history import History
from torchft_plus.core.manager.job.folders.replacing import Replacement
from torchft_plus.core.manager.job.saves import hidden_errors
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import deadlines
from torchft_plus.titan.stock.checkpoints import StockCheckpoints
from torchft_plus.titan.training import disk as disk_module
from torchft_plus.titan.training.step_folder import Steps

pytestmark = [pytest.mark.titan, pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

KEEPS = (2, 2, 3)
"""torchtitan refuses to keep only one."""


class Launch:
    """Our ``Disk`` around torchtitan's checkpoint manager. All launches share a Manager, which only runs their saves."""

    def __init__(self, titan, load_step, **options):
        self._manager = titan.manager
        self._model = torch.nn.Linear(4, 1, bias=False).requires_grad_(False)
        self._moments = torch.zeros(4)
        self._stock = stock_checkpointer(titan.folder, self._model, self._moments, **options)
        # torchtitan's thread would delete at a different point of each save.
        self._stock.close()
        if hasattr(self._stock, "purge_queue"):
            self._stock.purge_queue.put = titan.purge
        self._disk = disk_of(self._manager, StockCheckpoints(self._stock, write_timeout_s=-1))
        try:
            has_loaded = self._disk.load(load_step)
        except ConfigError as error:
            raise Refused(str(error)) from error
        assert not self._disk.warnings
        self.stamp = int(stamp_of(self._model.weight, self._moments)) if has_loaded else None
        self._step = int(self._disk.source.rpartition("-")[2]) if has_loaded else 0
        with mock.patch.object(job_of(self._manager).parts, "add"):  # ``train`` reports the steps instead.
            self._disk.joined()

    def train(self, steps):
        self._step += steps
        head = Head(self._manager.last_commit().step + 1)
        self._disk.step_finished(SimpleNamespace(refused=False, head=head))

    def save(self, stamp):
        self._fill(stamp)
        return self._disk.save(self._step, False)

    def save_on_leaving(self, stamp):
        self._fill(stamp)
        self._stock.interval = 1000
        events = []
        listeners = job_of(self._manager).events.listeners
        listeners.append(lambda kind, _: events.append(kind))
        try:
            # No two launches have the same quorum.
            with mock.patch.object(self._manager, "last_commit", lambda: Head(self._step, quorum_id=stamp)):
                self._disk.save_before_leaving(self._step)
        finally:
            listeners.pop()
        return "saved" in events

    def close(self):
        self._disk.release_folder(has_finished=False)

    def _fill(self, stamp):
        self._model.weight.fill_(stamp)
        self._moments.fill_(stamp)


class OnDisk(Format):
    prunes_first = True

    def __init__(self, folder, manager):
        self.folder = str(folder)
        self.manager = manager
        self._stamps = {}
        """By the files of a checkpoint."""
        self._read = {}
        """By the files of the folder."""

    def launch(self, keep, place):
        return Launch(self, -1 if place is None else place, keep_latest_k=keep)

    def read(self):
        key = frozenset(item for item in self.files().items() if "/owner/" not in item[0])
        if key not in self._read:
            self._read[key] = Launch(self, -1, keep_latest_k=0, load_only=True).stamp
        return self._read[key]

    def write_without_record(self, step, stamp):
        state = {
            "weight": torch.full((1, 4), float(stamp)),
            "optimizer": {"exp_avg": torch.full((4,), float(stamp))},
        }
        dcp.save(state, checkpoint_id=f"{self.folder}/step-{step}")

    def found(self):
        """A checkpoint counts wherever it is in the folder. The one under the usual name comes first."""
        files = self.files()
        places = {}
        for name in sorted(files, key=len):
            if RESCUED not in name and (match := re.fullmatch(r"((?:.*/)?step-(\d+))/\.metadata", name)):
                key = frozenset(content for path, content in files.items() if path.startswith(f"{match[1]}/"))
                if key not in self._stamps:
                    self._stamps[key] = _stamp_in(f"{self.folder}/{match[1]}")
                if self._stamps[key] is not None:
                    places.setdefault(int(match[2]), self._stamps[key])
        return places

    def rescued(self):
        marks = (name for name in self.files() if RESCUED in name and name.endswith("/.metadata"))
        return {_stamp_in(f"{self.folder}/{name.removesuffix('/.metadata')}") for name in marks}

    def has_usual_name(self, place):
        return _stamp_in(f"{self.folder}/step-{place}") == self.found()[place]

    def files(self):
        """Return the contents of each file, or a digest of them."""
        paths = filter(Path.is_file, Path(self.folder).rglob("*"))
        return {str(path.relative_to(self.folder)): path.read_bytes() for path in paths}

    def operations(self, current):
        return mounted(self.folder, current)

    def purge(self, path):
        shutil.rmtree(path, ignore_errors=True)


class InBucket(OnDisk):
    _WRITES = ("put_object", "copy_object", "complete_multipart_upload")
    _REMOVALS = ("delete_object", "delete_objects")

    def __init__(self, bucket, name, manager):
        super().__init__(f"{bucket.url}/{name}", manager)
        self._bucket = bucket
        self._prefix = f"{name}/"

    def files(self):
        url_to_fs(self.folder)[0].invalidate_cache()
        listing = self._bucket.client.list_objects_v2(Bucket=self._bucket.name, Prefix=self._prefix)
        return {one["Key"].removeprefix(self._prefix): one["ETag"] for one in listing.get("Contents", [])}

    @contextmanager
    def operations(self, current):
        from s3fs import S3FileSystem, core

        stock = S3FileSystem._call_s3

        async def call(files, method, *arguments, **named):
            if method in self._WRITES + self._REMOVALS:
                current().change("write" if method in self._WRITES else "remove", [named.get("Key", "")])
            return await stock(files, method, *arguments, **named)

        def call_and_wait(files, *arguments, **named):
            return core.sync(files.loop, call, files, *arguments, **named)

        with mock.patch.multiple(S3FileSystem, _call_s3=call, call_s3=call_and_wait):
            yield

    def purge(self, path):
        files, folder = url_to_fs(path)
        with suppress(OSError):
            files.rm(folder, recursive=True)


def _stamp_in(path):
    """Return the stamp that torch finds in a checkpoint, or None if it cannot load it."""
    state = {"weight": torch.zeros(1, 4), "optimizer": {"exp_avg": torch.zeros(4)}}
    try:
        dcp.load(state, checkpoint_id=path, no_dist=True)
    except dcp.CheckpointException:
        return None
    return int(stamp_of(state["weight"], state["optimizer"]["exp_avg"]))


@pytest.fixture
def on_disk(tmp_path, writer):  # noqa: F811
    numbers = itertools.count()
    return lambda: OnDisk(tmp_path / str(next(numbers)), writer)


def test_lives_on_a_disk(on_disk):
    search(on_disk, KEEPS, examples=6, operations=18)


def test_a_death_at_every_operation_after_going_back(on_disk):
    die_at_every_operation_after_going_back(on_disk, keep=2)


@pytest.mark.timeout(400)
@pytest.mark.torchtitan("0.3", "0.4", "0.5")
@pytest.mark.long
def test_lives_in_a_bucket(bucket, writer):  # noqa: F811
    numbers = itertools.count()
    search(lambda: InBucket(bucket, f"run-{next(numbers)}", writer), KEEPS, examples=1, operations=8)


@pytest.mark.parametrize("kind", [ONE_ERROR, pytest.param(LASTING_ERRORS, marks=pytest.mark.long)])
def test_an_error_at_every_operation_of_a_launch(on_disk, kind):
    fail_at_every_operation_of_a_launch(on_disk, 2, kind)


@pytest.mark.timeout(400)
def test_an_error_at_every_operation_of_a_save(on_disk):
    fail_at_every_operation_of_a_save(on_disk, 2)


def newest_that_loads(steps, load, *_, **__):
    for step in steps:
        with suppress(OSError, dcp.CheckpointException):
            load(step)
            return step
    return None


def test_the_model_notices_an_error_that_passes_for_damage(on_disk, monkeypatch):
    monkeypatch.setattr(disk_module, "newest_usable", newest_that_loads)
    monkeypatch.setattr(hidden_errors, "retried", lambda ask, _: ask())
    with pytest.raises(AssertionError, match=r"^history: "):
        fail_at_every_operation_of_a_launch(on_disk, 2, ONE_ERROR)


def test_a_host_finds_a_checkpoint_that_it_has_seen_unfinished(on_disk):
    with life_of(on_disk(), 2, (2,)) as life:
        life.launch()
        life.train(1)
        life.save((DEATH, 3))
        for host in ("nfs a", "nfs b", "nfs a"):
            life.launch(host=host)
            life.train(1)
            if host == "nfs b":
                life.save()
            life.stop()


def test_a_save_makes_about_as_many_requests_as_the_stock_jobs(tmp_path, writer, monkeypatch):  # noqa: F811
    """In the background, and with ten checkpoints. The requests on the training thread are those that delay the step."""

    def requests_of(name):
        stock = stock_checkpointer(
            tmp_path / name, torch.nn.Linear(4, 1), torch.zeros(4), keep_latest_k=10, async_mode="async"
        )
        stock.close()
        stock.purge_queue.put = lambda path: path and shutil.rmtree(path)
        disk = disk_of(writer, StockCheckpoints(stock, 60)) if name == "ours" else None
        for step in range(1, 10):
            (tmp_path / name / f"step-{step}").mkdir(parents=True)
            (tmp_path / name / f"step-{step}/.metadata").touch()
        for step in (10, 11, 12):
            mount.requests.clear()
            ended = threading.Event()
            pruned.clear()
            (disk or stock).save(step, False)
            if disk:
                disk._keeper().await_upkeep(60)
            pruned.set()
            (disk._context.port.checkpoints.upload() if disk else stock.save_future).add_done_callback(
                lambda _, ended=ended: ended.set()
            )
            assert ended.wait(60)
            if disk:
                disk._keeper().await_upkeep(60)
        counts = mount.requests.total(), mount.requests[threading.current_thread()]
        if disk:
            disk.release_folder(has_finished=True)
            assert sorted(disk._context.port.checkpoints.complete_steps()) in (
                list(range(n, 13)) for n in (2, 3)
            )
        return counts

    def write_after_pruning(name, paths):
        """If the write wins that race, torchtitan's pruning makes two more requests, in either job."""
        if name == "mkdir" and re.search(r"/step-1\d$", str(paths[0])):
            assert pruned.wait(60)

    pruned = threading.Event()
    mount = Mount()
    mount.fault = write_after_pruning
    monkeypatch.setattr(threading.current_thread(), "mount", mount, raising=False)
    monkeypatch.setattr(owner, "_HEARTBEAT_EVERY_S", 3600)
    monkeypatch.setattr(deadlines, "SILENT_OWNER_S", 3600)
    with mounted_by_thread(tmp_path):
        stock_total, stock_delaying = requests_of("stock")
        total, delaying = requests_of("ours")
    print(
        f"requests: {total} against {stock_total}, and {delaying} against {stock_delaying} that delay the step"
    )
    assert total <= stock_total + 12, "the claims, the history and the place aside need only a fixed number"
    assert delaying <= 3


def test_a_dead_leaver_does_not_delay_a_later_launch(on_disk):
    with life_of(on_disk(), 2) as life:
        life.launch()
        life.train(1)
        life.save((DEATH, 11), on_leaving=True)
        life.launch()
        life.stop()
        life.launch()
        life.train(1)
        life.save(on_leaving=True)


def test_going_back_to_a_history_whose_fork_is_pruned(on_disk):
    with life_of(on_disk(), 2, (1, 2)) as life:
        for base, distances in ((1, (2, 2)), (3, (3, 1, 1)), (2, ()), (5, (4,))):
            life.launch(base)
            for steps in distances:
                life.train(steps)
                life.save()
            life.train(1)
            life.stop()


BUGS = {
    "going back discards nothing": (History, "continued_from", lambda history, *_: history, "history"),
    "torchtitan prunes by step alone": (Steps, "is_superseded", lambda *_: True, "safety"),
    "a checkpoint is overwritten in place": (Replacement, "set_aside", lambda *_, **__: False, "safety"),
    "a silent claim counts as dead": (Claimant, "to_ask", lambda *_: [], "owner"),
    "a lost claim loses the steps": (owner.FolderOwner, "refuge", lambda *_, **__: "", "stop"),
    "a dead owner counts as alive": (owner, "_answering", list, "(owner|history)"),
    "a superseded launch does not notice": (ClaimFiles, "begin_generation", lambda *_: None, "owner"),
}


@pytest.mark.parametrize("name", BUGS)
def test_the_model_notices_a_planted_bug(on_disk, monkeypatch, name):
    *replacement, rule = BUGS[name]
    monkeypatch.setattr(*replacement)
    with pytest.raises(AssertionError, match=f"^{rule}: "):
        play_a_troubled_life(on_disk())


def test_the_life_that_shows_the_planted_bugs(on_disk):
    play_a_troubled_life(on_disk())


def play_a_troubled_life(titan):
    with life_of(titan, 2, (2, 4, 5)) as life:
        life.launch(2, host="nocto")
        life.train(2)
        life.save((FULL_DISK, 6))
        life.save()
        life.pause()
        life.launch()
        for obstacle in ("firewall", "cache", "hang"):
            life.launch_beside(obstacle)
        life.stop()
        life.wake()
