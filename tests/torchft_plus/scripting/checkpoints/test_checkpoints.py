"""``save_checkpoint`` and ``load_checkpoint`` on a disk that is full, slow or damaged."""

import errno
import gc
import json
import os
import shutil
import threading
import weakref
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.checkpoint_jobs import (
    Job,
    flip_bit,
    lone_job,
    lone_manager,
    loss_of,
    manager_of,
    plain_weights,
    run_all,
    steps_in,
    weights_of,
)
from support.small_loops import net

from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DiLoCo, GracefulExit, LocalSGD, SettingsError, StateError, prepare
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.resuming.loading import peers_hold_state
from torchft_plus.core.manager.job.saves import backlog
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.donor.snapshot_memory import SnapshotMemory
from torchft_plus.core.state.model import manifest

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
FULL = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.fixture
def disk(monkeypatch):
    """Call ``disk.on_write(step, rank)`` when a checkpoint's file has been written, before it gets its name."""

    class Disk:
        on_write = staticmethod(lambda step, rank: None)

    def fsync(descriptor, real=os.fsync):
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if ".safetensors" in path.name:
            Disk.on_write(int(path.parent.name.split("-")[1]), int(path.name[5]))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    return Disk


@pytest.fixture
def events(tmp_path, monkeypatch):
    """Return the events of one kind from all ranks."""
    (folder := tmp_path / "events").mkdir()
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(folder))

    def lines():
        return [json.loads(line) for path in folder.glob("*.jsonl") for line in path.read_text().splitlines()]

    return lambda kind: [event for event in lines() if event["kind"] == kind]


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    with lone_job() as job:
        job.train(6, folder := tmp_path_factory.mktemp("original"), keep=None)
    return folder


@pytest.fixture
def saved(original, tmp_path):
    """A folder with the checkpoints of steps 2, 4 and 6."""
    return shutil.copytree(original, tmp_path / "saved")


def file_of(folder, step, rank=0):
    (path,) = folder.glob(f"step-{step}-*/rank-{rank}.safetensors")
    return path


def fail(error, steps, ranks=(0, 1)):
    def on_write(step, rank):
        if step in steps and rank in ranks:
            raise OSError(error.errno, error.strerror)

    return on_write


def resume(folder, steps=8):
    with lone_job() as job:
        assert job.manager.load_checkpoint(folder)
        return job.manager.current_step(), job.train(steps)


# --- failed writes ---


@pytest.mark.each_row_once
@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("failing", [2, 4])
def test_a_full_disk_is_reported_and_keeps_the_older_checkpoint(tmp_path, disk, events, background, failing):
    disk.on_write = fail(FULL, [failing])
    with lone_job() as job:
        job.train(5, tmp_path, keep=1, background=background)
    assert [event["step"] for event in events("not_saved")] == [failing]
    assert "No space left" in events("not_saved")[0]["text"]
    assert ("strict=True" in events("not_saved")[0]["text"]) == (not background)
    assert [path.name for path in tmp_path.glob("step-*/*")] == ["rank-0.safetensors"]
    assert resume(tmp_path) == (6 - failing, plain_weights(8))


def test_a_strict_save_raises(tmp_path, disk):
    disk.on_write = fail(FULL, [4])
    with pytest.raises(OSError, match="No space left"), lone_job() as job:
        job.train(5, tmp_path, strict=True)
    assert job.manager.current_step() == 4


def test_a_wrong_folder_raises_only_in_the_first_save(tmp_path, events):
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError), lone_job() as job:
        job.train(3, tmp_path / "file" / "checkpoints")
    with lone_job() as job:
        job.train(2, tmp_path / "right")
        assert job.train(5, tmp_path / "file" / "checkpoints") == plain_weights(5)
    # The exception ends the first job's only group, which therefore tries once more.
    assert [event["step"] for event in events("not_saved")] == [2, 2, 4]


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("background", [False, True])
def test_a_failure_on_one_rank_leaves_the_older_checkpoint_on_all(tmp_path, disk, background):
    disk.on_write = fail(FULL, [4, 6], ranks=[1])
    results = run_all(lambda job: job.train(7, tmp_path, keep=1, background=background), ranks=2)
    assert results == [plain_weights(7)] * 2
    assert sorted(tmp_path.glob("*/*")) == [file_of(tmp_path, 2, rank) for rank in range(2)]


@pytest.mark.parametrize("background", [False, True])
def test_another_group_writes_the_last_checkpoint_if_the_writer_fails(tmp_path, disk, events, background):
    attempts = []

    def on_write(step, rank):
        attempts.append(step)
        if attempts.count(4) == 1:
            raise OSError(errno.EIO, "Input/output error")

    disk.on_write = on_write
    results = run_all(lambda job: job.train(4, tmp_path, keep=1, background=background), groups=2)
    assert results == [plain_weights(4)] * 2
    assert (attempts, steps_in(tmp_path), len(events("took_over"))) == ([2, 4, 4], [4], 1)
    assert resume(tmp_path) == (4, plain_weights(8))


def test_shutdown_raises_if_no_group_can_write_the_last_checkpoint(tmp_path, disk):
    disk.on_write = fail(FULL, [4])
    results = run_all(lambda job: job.train(4, tmp_path), groups=2)
    assert ["last save is missing" in str(result) for result in results].count(True) == 1


@pytest.mark.slow
def test_a_failed_second_save_of_a_step_leaves_the_first_until_a_later_one(tmp_path, disk):
    def script(job):
        job.train(2, tmp_path)
        disk.on_write = fail(FULL, [2], ranks=[1])
        job.manager.save_checkpoint(tmp_path)
        job.train(3)

    def resume_from(location):
        def resumed(job):
            job.manager.load_checkpoint(location)
            return job.manager.current_step(), job.train(
                4, tmp_path if location == tmp_path else None, keep=1
            )

        return run_all(resumed, ranks=2)

    assert run_all(script, ranks=2) == [None] * 2
    (named,) = tmp_path.glob("step-2-*")
    for location in (named, named / "rank-0.safetensors", tmp_path):
        assert resume_from(location) == [(2, plain_weights(4))] * 2
    assert steps_in(tmp_path) == [4]


def test_a_save_after_shutdown_is_written_at_once_or_raises(tmp_path, disk):
    with lone_job() as job:
        job.train(3, tmp_path)
    job.manager.save_checkpoint(tmp_path, background=True)
    assert file_of(tmp_path, 3).exists()
    disk.on_write = fail(FULL, [3])
    with pytest.raises(OSError, match="No space left"):
        job.manager.save_checkpoint(tmp_path)


def test_a_run_that_resumes_from_its_last_step_still_writes_its_output(saved, tmp_path):
    before = file_of(saved, 6).stat().st_ino
    with lone_job() as job:
        job.manager.load_checkpoint(saved)
        job.train(6)
        job.manager.save_checkpoint(saved)
        job.manager.save_checkpoint(tmp_path / "final")
    assert resume(tmp_path / "final") == (6, plain_weights(8))
    assert file_of(saved, 6).stat().st_ino == before


@pytest.mark.slow
def test_a_save_waits_for_a_rank_that_pauses(tmp_path, caplog):
    def script(job):
        job.train(2)
        if threading.current_thread().name == "0.1":
            while "on every rank" not in caplog.text:  # Rank 0 has looked for a skipped call.
                threading.Event().wait(0.05)
        job.manager.save_checkpoint(tmp_path)
        return job.train(3)

    assert run_all(script, ranks=2, timeout_ms=6000, heartbeat_timeout_ms=5000) == [plain_weights(3)] * 2
    assert file_of(tmp_path, 2, rank=1).exists()
    assert caplog.text.count("on every rank") == 1


@pytest.mark.long
@pytest.mark.parametrize(("then", "saved_before"), [("shutdown", True), ("step", False)])
def test_a_save_on_rank_0_alone_is_refused(tmp_path, then, saved_before):
    def script(job):
        job.train(1, tmp_path if saved_before else None, every=1)
        job.train(2)
        if job.manager.is_writer():
            job.manager.save_checkpoint(tmp_path)
        with suppress(GracefulExit):
            job.train(3 if then == "step" else 2)

    assert "on every rank" in str(run_all(script, ranks=2, timeout_ms=6000, heartbeat_timeout_ms=5000)[0])


# --- choosing a checkpoint ---

# What only this format detects. storage_faults.py has the damage that every format must survive.
DAMAGE = {
    "tensor": flip_bit,
    "length": lambda path: flip_bit(path, 7),
    "value": lambda path: flip_bit(path, path.read_bytes().index(b"0.9") + 2),
    "link": lambda path: (path.unlink(), path.symlink_to("gone")),
    "other step": lambda path: shutil.copy(file_of(path.parents[1], 2), path),
}


@pytest.mark.variants(ci=3)
@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_checkpoint_falls_back_to_an_older_one(saved, events, damage):
    DAMAGE[damage](file_of(saved, 6))
    assert resume(saved) == (4, plain_weights(8))
    damaged, cost = events("warning")
    assert "step-6-" in damaged["text"] and "damaged" in damaged["text"]
    assert cost["code"] == "checkpoint_damaged" and "cost 2 steps" in cost["reservation"]


def test_a_damaged_checkpoint_does_not_count_among_the_kept_ones(saved):
    flip_bit(file_of(saved, 6))
    with lone_job() as job:
        job.manager.load_checkpoint(saved)
        job.train(5, saved, every=5, keep=2)
    assert steps_in(saved) == [4, 5, 6]


def test_the_advice_fits_damage_or_a_mismatch(saved):
    with lone_manager() as manager, pytest.raises(StateError, match=r"step-6-.*Create the model"):
        prepare(manager, net())
        manager.load_checkpoint(saved)
    for step in (2, 4, 6):
        flip_bit(file_of(saved, step))
    with lone_job() as job, pytest.raises(StateError, match=r"damaged.*restore one") as raised:
        job.manager.load_checkpoint(saved)
    assert "Create the model" not in str(raised.value)


def test_a_newer_format_is_refused_and_the_wire_format_does_not_matter(saved, monkeypatch):
    monkeypatch.setattr(manifest, "FORMAT", manifest.FORMAT + 1)
    monkeypatch.setattr(manifest, "PIECE_BYTES", 1 << 20)
    assert resume(saved)[0] == 6
    path = file_of(saved, 6)
    path.write_bytes(path.read_bytes().replace(b'"torchft_plus":"1"', b'"torchft_plus":"4"'))
    with pytest.raises(FormatError, match=r"step-6-.* has format version 4"):
        resume(saved)


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize("form", ["folder", "file", "copied folder", "copied file"])
def test_a_named_checkpoint_is_loaded_or_refused(saved, form):
    named = file = file_of(saved, 4)
    if form == "folder":
        named = file.parent
    elif form == "copied folder":
        named = shutil.copytree(file.parent, saved / "best")
        file = named / file.name
    elif form == "copied file":
        named = file = shutil.copy(file, saved / "best.bin")
    assert resume(named) == (4, plain_weights(8))
    flip_bit(file)
    with pytest.raises(StateError, match=r"damaged.*never replaced"):
        resume(named)


@pytest.mark.parametrize("name", ["step-3-1", "step-3-1/rank-0.safetensors", "best.safetensors"])
def test_a_named_checkpoint_that_is_missing_is_refused(saved, name):
    with pytest.raises(StateError, match="No such file"):
        resume(saved / name)


def test_a_run_that_went_back_to_a_named_checkpoint_keeps_it_and_discards_the_newer_ones(saved):
    with lone_job() as job:
        job.manager.load_checkpoint(file_of(saved, 2).parent)
        job.train(3, saved, every=3, keep=1)
    assert steps_in(saved) == [2, 3, 4, 6]
    assert resume(saved) == (3, plain_weights(8))


def test_a_start_beside_an_interrupted_first_save_is_reported(tmp_path, events):
    (tmp_path / "step-2-1").mkdir()
    (tmp_path / "step-2-1" / "rank-0.safetensors.0.tmp").touch()
    with lone_job() as job:
        assert not job.manager.load_checkpoint(tmp_path)
    assert "starts from step 0" in events("warning")[0]["text"]


def test_a_start_beside_a_newer_checkpoint_without_its_file_is_reported(saved, events):
    file_of(saved, 6).unlink()
    assert resume(saved) == (4, plain_weights(8))
    assert "starts from step 4, because the checkpoint" in events("warning")[0]["text"]


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(backlog, "EARLIER_WRITE_S", 0.1)
    monkeypatch.setattr(deadlines, "LISTING_S", 1)


@pytest.mark.slow
@pytest.mark.variants(ci=1, long=2)
@pytest.mark.parametrize("folder", ["damaged", "silent", "empty", "named and damaged"])
def test_a_group_whose_peers_hold_the_state_needs_no_checkpoint(saved, folder, impatient, monkeypatch):
    answers, reads, read = threading.Event(), [], LocalStorage.read
    monkeypatch.setattr(LocalStorage, "read", lambda self, path: reads.append(path) or read(self, path))
    if folder == "silent":
        monkeypatch.setattr(LocalStorage, "names", lambda *_: answers.wait() and [])
    place = {"empty": saved / "none", "named and damaged": file_of(saved, 4).parent}.get(folder, saved)
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        first, stop = Job(manager_of(lighthouse)), [10**9]
        first.train(2)

        def train(job):
            while job.manager.current_step() < stop[0]:
                job.train(job.manager.current_step() + 1)
                if job is not first and job.manager.last_outcome.contributed:
                    stop[0] = min(stop[0], job.manager.current_step() + 2)

        peer = threading.Thread(target=train, args=[first], daemon=True)
        peer.start()
        second = Job(manager_of(lighthouse, 1))
        try:
            for step in (2, 4, 6):
                flip_bit(file_of(saved, step))
            while not peers_hold_state(lighthouse.address(), "default", "replica_1", None):
                assert peer.is_alive()  # The Lighthouse learns of the steps from a heartbeat.
            assert second.manager.load_checkpoint(place) == (folder == "silent")
            assert bool(reads) == folder.endswith("damaged")
            train(second)
        finally:
            answers.set()
            stop[0] = min(stop[0], first.manager.current_step() + 2)
            peer.join(60)
            first.manager.shutdown()
            second.manager.shutdown()
    assert weights_of(second.net) == weights_of(first.net)


@pytest.mark.parametrize("read_only", [False, True])
def test_the_folder_that_a_script_resumes_from_identifies_its_run(tmp_path, read_only):
    with lone_job() as job:
        job.manager.load_checkpoint(tmp_path, read_only=read_only)
        job.train(1)
        traits = job.manager._runtime.control_thread.identity.traits
    assert ("checkpoint folder" in traits) != read_only


def test_a_restarted_group_has_the_checkpoint_s_weights_and_positions_after_its_load(tmp_path, monkeypatch):
    with lone_job() as job:
        job.manager.restore_commit(Head(), {"layout": 3})
        job.train(2, tmp_path)
    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: True)
    with lone_job() as job:
        assert job.manager.load_checkpoint(tmp_path)
        assert (weights_of(job.net), job.manager.positions) == (plain_weights(2), {"layout": 3})


@pytest.mark.slow
def test_a_group_whose_peers_die_after_its_load_resumes_from_the_checkpoint(
    tmp_path, impatient, monkeypatch, events
):
    options = {"expected_replicas": 1, "restart_timeout_ms": 100}
    with LighthouseServer(bind="127.0.0.1:0", **options) as lighthouse, ExitStack() as stack:

        def start(group):
            job = Job(manager_of(lighthouse, group))
            stack.callback(job.manager.shutdown)
            return job

        first = start(0)
        first.train(3, tmp_path)
        while not peers_hold_state(lighthouse.address(), "default", "replica_1", None):
            threading.Event().wait(0.05)
        second = start(1)
        answers = threading.Event()
        with monkeypatch.context() as patch:
            patch.setattr(LocalStorage, "names", lambda *_: answers.wait() and [])
            assert second.manager.load_checkpoint(tmp_path)
            answers.set()
        first.manager.end("killed")
        with pytest.raises(SystemExit) as ended:
            second.train(5)
        assert ended.value.code == 75
        assert second.manager.last_outcome is None
        second.manager.end("it has no state")
        assert any("has loaded nothing" in event["text"] for event in events("warning"))
        third = start(1)
        assert third.manager.load_checkpoint(tmp_path) and third.manager.current_step() == 2
        assert third.train(5) == plain_weights(5)


def test_the_ranks_of_a_group_agree_on_the_checkpoint(tmp_path, saved):
    def load(folder):
        return run_all(lambda job: (job.manager.load_checkpoint(folder), job.manager.current_step()), ranks=2)

    assert all("resume from" in str(one) or "number of ranks" in str(one) for one in load(saved))
    run_all(lambda job: job.train(6, tmp_path / "two", keep=None), ranks=2)
    flip_bit(file_of(tmp_path / "two", 6, rank=1))
    assert load(tmp_path / "two") == [(True, 4)] * 2
    assert load(file_of(tmp_path / "two", 2)) == [(True, 2)] * 2
    with pytest.raises(StateError, match="same number of ranks"):
        resume(tmp_path / "two")
    for path in tmp_path.glob("two/*/rank-1.safetensors"):
        path.unlink()
    assert all("none with an intact file for every rank" in str(one) for one in load(tmp_path / "two"))


# --- locations ---


def test_a_file_url_and_the_home_folder_are_local_paths(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    with lone_job() as job:
        job.train(2, (tmp_path / "my run").as_uri())
        job.train(4, "~/my run")
    assert [path.name for path in tmp_path.iterdir()] == ["my run"]
    assert steps_in(tmp_path / "my run") == [2, 4]
    assert resume("~/my run") == (4, plain_weights(8))


def test_the_folders_that_release_0_2_made_of_a_url_and_a_tilde_are_not_ignored(
    original, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    url = (tmp_path / "run").as_uri()
    for name in (url, "~/run"):
        shutil.copytree(original, Path(name))
    assert resume("~/run")[0] == 6
    with pytest.raises(StateError, match="copy its contents to that URL"):
        resume(url)


@pytest.mark.parametrize(
    ("folder", "options", "message"),
    [
        ("nowhere://bucket/run", {}, "unknown protocol 'nowhere'"),
        (Path("s3://bucket/run"), {}, "pass a URL as a string"),
        ("a\0b", {}, "without a NUL"),
        ("run", {"keep": 0}, "keep is 0"),
        ("run", {"strict": True, "background": True}, "strict=True needs background=False"),
    ],
)
def test_bad_arguments_are_refused_before_the_first_step(manager, folder, options, message):
    with pytest.raises((SettingsError, ValueError), match=message):
        manager.save_checkpoint(folder, **options)


# --- in the background ---


def test_training_continues_during_a_background_save_which_holds_the_state_of_its_step(
    tmp_path, monkeypatch, events
):
    may_write, copies, read = threading.Event(), [], SnapshotMemory.read

    def slow_read(memory, *arguments, **options):
        assert may_write.wait(60)
        copies.append(weakref.ref(memory))
        return read(memory, *arguments, **options)

    monkeypatch.setattr(SnapshotMemory, "read", slow_read)
    with lone_job() as job:
        small = {str(index): torch.full((3,), float(index)) for index in range(40)}
        odd = {"transposed": torch.arange(6.0).view(2, 3).t(), "empty": torch.zeros(0)}
        job.manager.state.register_tensors("more", lambda: small | odd)
        job.train(2, tmp_path, background=True)
        job.train(20)
        for tensor in (*small.values(), odd["transposed"]):
            tensor.data.zero_()
        assert not events("saved")
        may_write.set()
    assert [event["step"] for event in events("saved")] == [2]
    stored = load_file(file_of(tmp_path, 2))
    assert [stored[f"model/{name}"].tolist() for name in job.net.state_dict()] == plain_weights(2)
    assert stored["more/39"].tolist() == [39] * 3
    assert stored["more/transposed"].tolist() == [[0, 3], [1, 4], [2, 5]]
    gc.collect()
    assert copies and not any(copy() for copy in copies)


def test_a_save_waits_for_the_one_in_the_background_before_it_copies(tmp_path, disk, monkeypatch):
    order, detach, second_is_due = [], SnapshotMemory.detach, threading.Event()
    monkeypatch.setattr(SnapshotMemory, "detach", lambda memory: (order.append("copy"), detach(memory))[1])

    def on_write(step, rank):
        assert second_is_due.wait(60)
        threading.Event().wait(0.2)  # A save that did not wait would copy now.
        order.append(step)

    disk.on_write = on_write
    with lone_job() as job:
        job.train(3, tmp_path, background=True)
        job.train(4)
        second_is_due.set()
        job.manager.save_checkpoint(tmp_path, background=True)
    assert order == ["copy", 2, "copy", 4]
    assert resume(tmp_path) == (4, plain_weights(8))


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize("ending", ["shutdown", "every group", "other folder", "more steps"])
def test_silent_storage_costs_periodic_checkpoints_but_not_the_last(
    tmp_path, disk, events, impatient, ending
):
    answers = threading.Event()
    disk.on_write = lambda step, rank: rank == 0 or answers.wait(60)

    def script(job):
        job.train(6, tmp_path, background=True, keep=None, every_group=ending == "every group")
        assert not events("saved")
        threading.Timer(0.3, answers.set).start()
        if ending == "other folder":
            job.train(7, tmp_path / "best", every=7, background=True)
            job.train(8)
        elif ending == "more steps":
            while not events("saved"):
                threading.Event().wait(0.05)
            job.train(9, tmp_path, background=True)

    assert run_all(script, ranks=2) == [None] * 2
    last = {"other folder": 7, "more steps": 8}.get(ending, 6)
    assert [event["step"] for event in events("not_saved")] == [4, 6]
    assert [event["step"] for event in events("saved")] == [2, last]
    stored = load_file(file_of(tmp_path / "best" if last == 7 else tmp_path, last, rank=1))
    assert [stored[f"model/{name}"].tolist() for name in net().state_dict()] == plain_weights(last)


@pytest.mark.parametrize(("in_step", "steps"), [(False, [2, 4]), (True, [2])])
def test_a_skipped_save_is_written_after_an_exception_between_steps(
    tmp_path, disk, impatient, in_step, steps
):
    answers = threading.Event()
    disk.on_write = lambda step, rank: answers.wait(60)

    def script(job):
        job.train(4, tmp_path, background=True)
        answers.set()
        if in_step:
            job.manager.ensure_step()
        raise KeyError("evaluation")

    assert [type(result) for result in run_all(script, ranks=2)] == [KeyError] * 2
    assert steps_in(tmp_path) == steps
    stored = load_file(file_of(tmp_path, steps[-1], rank=1))
    assert [stored[f"model/{name}"].tolist() for name in net().state_dict()] == plain_weights(steps[-1])


def test_without_memory_for_a_copy_training_waits_for_the_save(tmp_path, monkeypatch):
    def detach(memory):
        raise MemoryError

    monkeypatch.setattr(SnapshotMemory, "detach", detach)
    with lone_job() as job:
        job.train(2, tmp_path, background=True)
        assert file_of(tmp_path, 2).exists()
        job.train(3)
    assert resume(tmp_path) == (2, plain_weights(8))


# --- DiLoCo and LocalSGD ---

WINDOW, SYNCS = 3, 5


def optimizers_of(model, method):
    inner = torch.optim.SGD(model.parameters(), 0.1)
    options = {"lr": 0.7, "momentum": 0.9, "nesterov": True} if method == "diloco" else {"lr": 1.0}
    return inner, torch.optim.SGD(model.parameters(), **options)


def schedulers_of(inner, outer, method):
    decay = torch.optim.lr_scheduler.ExponentialLR
    return decay(inner, 0.95), decay(outer, 0.8 if method == "diloco" else 1.0)


def plain_windows(method):
    model = net()
    inner, outer = optimizers_of(model, method)
    inner_rate, outer_rate = schedulers_of(inner, outer, method)
    for sync in range(SYNCS):
        start = [one.detach().clone() for one in model.parameters()]
        for step in range(WINDOW):
            inner.zero_grad()
            loss_of(model, sync * WINDOW + step).backward()
            inner.step()
            inner_rate.step()
        for parameter, before in zip(model.parameters(), start, strict=True):
            parameter.grad = before - parameter.detach()
            parameter.data.copy_(before)
        outer.step()
        outer_rate.step()
    return torch.nn.utils.parameters_to_vector(model.parameters())


def train_windows(method, folder, save_after=None, late_schedulers=False, **options):
    with lone_manager() as manager:
        model = net()
        inner, outer = optimizers_of(model, method)
        kind, arguments = (
            (DiLoCo, [[model], inner, outer]) if method == "diloco" else (LocalSGD, [model, inner])
        )
        windows = kind(manager, *arguments, WINDOW)
        rates = None if late_schedulers else schedulers_of(inner, outer, method)
        manager.load_checkpoint(folder)
        first_sync = manager.current_step()
        with windows:
            inner_rate, outer_rate = rates or schedulers_of(inner, outer, method)
            for step in range(first_sync * WINDOW, SYNCS * WINDOW):
                inner.zero_grad()
                loss_of(model, step).backward()
                inner.step()
                inner_rate.step()
                if not windows.inner_steps:
                    outer_rate.step()
                if step + 1 == save_after:
                    manager.save_checkpoint(folder, **options)
    return first_sync, torch.nn.utils.parameters_to_vector(model.parameters())


@pytest.mark.variants(ci=2)
@pytest.mark.parametrize(
    ("method", "save_after", "options"),
    [
        ("diloco", 3, {}),
        ("diloco", 8, {"background": True}),
        ("diloco", 7, {"late_schedulers": True}),
        ("local_sgd", 6, {}),
    ],
)
def test_windows_resume_from_their_last_sync(tmp_path, method, save_after, options):
    whole = train_windows(method, tmp_path, save_after, **options)[1]
    first_sync, resumed = train_windows(method, tmp_path, **options)
    assert first_sync == save_after // WINDOW
    assert torch.equal(resumed, whole)
    torch.testing.assert_close(resumed, plain_windows(method))
