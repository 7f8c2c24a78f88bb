"""Only proof of damage selects an older checkpoint. ``support/storage_faults.py`` plays the same against each format."""

import errno
import io
import os
import pickle
import subprocess
import sys
import threading
import traceback
from contextlib import suppress

import pytest
import torch
import torch.distributed.checkpoint as dcp
from support.checkpoint_jobs import lone_job, plain_weights, run_all
from support.storage_faults import fail_requests, retry_quickly, truncate
from torch.distributed.checkpoint.api import CheckpointException

from lighthouse.common import ownership
from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.resuming.fallback import cost_of
from torchft_plus.core.manager.job.resuming.loading import newest_usable
from torchft_plus.core.manager.job.resuming.run_checkpoints import OwnSaves, RunCheckpoints, StartingGroup
from torchft_plus.core.manager.job.saves.hidden_errors import read_through, revealing_errors
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable, is_unknown
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.own_saves import FIRST_START_VARIABLE, OWN_SAVES_VARIABLE

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step", "ignore:torch.distributed is")
EIO = OSError(errno.EIO, "Input/output error")


def behind(error, cause):
    error.__cause__ = cause
    return error


def of_ranks(*errors):
    return CheckpointException("read", {n: (one, traceback.StackSummary()) for n, one in enumerate(errors)})


def failing_with(*errors):
    """Return a load for which the checkpoint "new" raises these errors in turn, and then loads."""
    remaining = list(errors)

    def load(name):
        if name == "new" and remaining:
            raise remaining.pop(0)

    return load


def choose(load, **options):
    return newest_usable(["new", "old"], load, lambda text: None, **options)


@pytest.mark.parametrize(
    "error",
    [
        EIO,
        TimeoutError(),
        PermissionError(errno.EACCES, "the ticket has expired"),
        behind(SystemError("returned a result with an exception set"), EIO),
        of_ranks(EOFError(), EIO),
        type("ReadTimeoutError", (Exception,), {"__module__": "botocore.exceptions"})(),
    ],
    ids=["EIO", "timeout", "EACCES", "behind another", "on the second rank", "of a client"],
)
def test_a_failure_of_the_storage_is_no_proof(error):
    with pytest.raises(OSError, match="new cannot be read"):
        choose(failing_with(error, error))


@pytest.mark.parametrize(
    "error",
    [MemoryError(), torch.OutOfMemoryError("CUDA out of memory"), of_ranks(EOFError(), MemoryError())],
)
def test_a_lack_of_memory_is_no_proof(error):
    with pytest.raises(type(error)):
        choose(failing_with(error, error))


@pytest.mark.parametrize(
    "error", [EOFError(), FileNotFoundError(), OSError(errno.EINVAL, "seek"), of_ranks(EOFError())]
)
def test_an_error_is_proof_only_if_it_repeats(error):
    assert choose(failing_with(error)) == "new"
    assert choose(failing_with(error, error)) == "old"


def test_a_record_that_cannot_be_understood_is_an_answer():
    assert not is_unknown(behind(OSError("history.json"), FormatError("damaged")))


def test_a_range_beyond_the_end_of_an_object_is_an_answer():
    def of_s3fs(text):
        return behind(
            OSError(errno.EINVAL, text), type("ClientError", (Exception,), {"__module__": "botocore"})()
        )

    assert not is_unknown(of_ranks(of_s3fs("The requested range is not satisfiable")))
    assert is_unknown(of_ranks(of_s3fs("Bad Request")))


def test_an_error_is_no_proof_while_a_file_cannot_be_read(tmp_path, monkeypatch):
    (tmp_path / "new/shards").mkdir(parents=True)
    (tmp_path / "new/shards/0").touch()
    fail_requests(monkeypatch, tmp_path, "open", lambda n: True)
    with pytest.raises(OSError, match="Input/output"):
        choose(failing_with(EOFError(), EOFError()), inspect=lambda name: read_through(f"{tmp_path}/{name}"))


def test_a_file_that_only_some_hosts_lack_is_not_lost():
    def exchange(own):
        return [own, "another listing" if own == "listing" else own]

    with pytest.raises(OSError, match="see different files"):
        choose(failing_with(FileNotFoundError()), exchange=exchange, inspect=lambda name: "listing")


def _load_if_possible(file):
    with suppress(Exception):
        torch.load(file)


def _miss(file):
    raise FileNotFoundError(f"No such file or directory: {file}")


@pytest.mark.parametrize(
    ("kind", "hide"),
    [("stat", lambda file: os.path.isfile(file)), ("open", _load_if_possible), ("open", _miss)],
    ids=["a query", "a caught error", "a false not-found"],
)
def test_an_error_that_a_library_hides_fails_the_load(tmp_path, monkeypatch, kind, hide):
    stock = (os.path.isfile, torch.load)
    torch.save(1, tmp_path / "optimizer.pt")
    fail_requests(monkeypatch, tmp_path, kind, lambda n: True)
    with pytest.raises(OSError) as caught, revealing_errors(str(tmp_path)):
        hide(tmp_path / "optimizer.pt")
    assert is_unknown(caught.value)
    assert (os.path.isfile, torch.load) == stock


def test_other_paths_and_threads_keep_their_queries(tmp_path, monkeypatch):
    fail_requests(monkeypatch, tmp_path, "stat", lambda n: True)
    answers = []
    with revealing_errors(str(tmp_path / "checkpoint")):
        answers.append(os.path.exists(tmp_path / "cache"))
        other = threading.Thread(target=lambda: answers.append(os.path.exists(tmp_path / "checkpoint")))
        other.start()
        other.join()
    assert answers == [False, False]


def test_a_collective_load_repeats_the_read_of_its_metadata(tmp_path, monkeypatch):
    dcp.save({"weight": torch.ones(1)}, checkpoint_id=tmp_path)
    retry_quickly(monkeypatch, attempts=3)
    failed = fail_requests(monkeypatch, tmp_path / ".metadata", "open", lambda n: n < 3)
    state = {"weight": torch.zeros(1)}
    with revealing_errors(str(tmp_path), retries=True):
        dcp.load(state, checkpoint_id=tmp_path)
    assert state["weight"].item() == 1 and len(failed) == 2


@pytest.mark.parametrize("name", [".metadata", "__0_0.distcp"])
def test_garbage_that_claims_a_huge_length_is_damage(tmp_path, name):
    def load(checkpoint):
        with revealing_errors(str(tmp_path / checkpoint)):
            dcp.load({"text": ""}, checkpoint_id=tmp_path / checkpoint)

    for checkpoint in ("new", "old"):
        dcp.save({"text": "saved"}, checkpoint_id=tmp_path / checkpoint)
    garbage = (pickle.BINBYTES8 + (1 << 60).to_bytes(8, "little")).ljust(4096, b"x")
    with pytest.raises(MemoryError):
        pickle.load(io.BytesIO(garbage))
    (tmp_path / "new" / name).write_bytes(garbage)
    assert choose(load) == "old"


@pytest.mark.parametrize("lasts", [False, True])
def test_all_ranks_follow_the_one_whose_storage_fails(tmp_path, monkeypatch, lasts):
    def resume(job):
        job.manager.load_checkpoint(tmp_path)
        return job.manager.current_step()

    run_all(lambda job: [job.train(step, tmp_path) for step in (2, 4)], ranks=2)
    retry_quickly(monkeypatch, attempts=3)
    (file,) = tmp_path.glob("step-4-*/rank-1.safetensors")
    fail_requests(monkeypatch, file, "open", lambda n: lasts or n < 3)
    results = run_all(resume, ranks=2)
    assert list(map(type, results)) == [StorageUnavailable] * 2 if lasts else results == [4, 4]


@pytest.mark.parametrize("has_peers", [False, True])
def test_the_verdict_counts_the_steps_of_a_fallback(tmp_path, monkeypatch, has_peers):
    with lone_job() as job:
        job.train(2, tmp_path)
        job.train(4, tmp_path)
    truncate(*tmp_path.glob("step-4-*/rank-0.safetensors"))
    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: has_peers)
    reserved = {}
    with lone_job() as job:
        job_of(job.manager).events.listeners.append(
            lambda kind, fields: reserved.update({fields.get("code"): fields.get("reservation")})
        )
        job.manager.load_checkpoint(tmp_path)
        assert job.train(6) == plain_weights(6)
    text = "the damaged checkpoint of step 4 has cost 2 steps: the run continued from step 2"
    assert reserved.get("checkpoint_damaged") == (None if has_peers else text)


def test_a_fallback_costs_nothing_if_the_run_continues_from_as_late_a_step():
    assert cost_of([8, 4], base=8) == ""
    assert "any steps after step 8" in cost_of([None], base=8)


def test_a_group_turns_to_its_peers_without_waiting_for_the_storage(tmp_path, monkeypatch):
    monkeypatch.setattr(loading, "peers_hold_state", lambda *_: True)
    with lone_job() as job:
        failed = fail_requests(monkeypatch, tmp_path, "list", lambda n: True)
        job.manager.load_checkpoint(tmp_path)
        assert not job.manager._runtime.has_state and len(failed) == 1


@pytest.mark.parametrize("is_first_start", [False, True])
def test_only_a_new_run_starts_without_its_default_autosave(tmp_path, monkeypatch, is_first_start):
    monkeypatch.setenv(DEFAULT_AUTOSAVE_VARIABLE, str(tmp_path))
    monkeypatch.setenv(FIRST_START_VARIABLE, "1" if is_first_start else "")
    retry_quickly(monkeypatch, attempts=2)
    fail_requests(monkeypatch, tmp_path, "stat", lambda n: True)
    if is_first_start:
        with lone_job() as job:
            assert job.train(2) == plain_weights(2)
    else:
        with pytest.raises(StorageUnavailable, match="autosave folder"), lone_job():
            pass


def test_a_folder_of_checkpoints_is_resumed_without_the_run_folder(tmp_path, monkeypatch):
    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path / "run"))
    with lone_job() as job:
        job.train(2, tmp_path / "out")
    failed = fail_requests(monkeypatch, tmp_path / "run", "list", lambda n: True)
    with lone_job() as job:
        assert job.manager.load_checkpoint(tmp_path / "out") and not failed


@pytest.mark.parametrize("failing", ["run", "step-8"])
def test_a_named_checkpoint_is_not_taken_while_a_newer_one_may_exist(tmp_path, monkeypatch, failing):
    def head_in(path):
        with open(path):
            return Head(8, 1)

    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path / "run"))
    (tmp_path / "step-8").touch()
    OwnSaves("/named", "replica_0").add(str(tmp_path / "step-8"), Head(8, 1))
    checkpoints = RunCheckpoints(StartingGroup("replica_0", lambda ask: ask(), print, lambda: None))
    fail_requests(monkeypatch, tmp_path / failing, "open", lambda n: n == 1)
    with pytest.raises(OSError, match="Input/output"):
        checkpoints.replacements("/named", head_in)
    assert checkpoints.replacements("/named", head_in) == [str(tmp_path / "step-8")]


def test_a_save_does_not_wait_for_a_run_folder_that_hangs(tmp_path, monkeypatch):
    answers, written = threading.Event(), threading.Semaphore(0)
    write = ownership.write_own

    def write_late(*arguments):
        answers.wait()
        write(*arguments)
        written.release()

    monkeypatch.setenv(OWN_SAVES_VARIABLE, str(tmp_path))
    monkeypatch.setattr(deadlines, "CHECKPOINT_BACKUP_S", 0)
    monkeypatch.setattr(ownership, "write_own", write_late)
    heads = {"/step-2": Head(2, 1), "/step-4": Head(4, 1)}
    own = OwnSaves("/named", "replica_0")
    for path, head in heads.items():
        own.add(path, head)
    answers.set()
    assert all(written.acquire(timeout=60) for _ in heads)
    assert OwnSaves("/named", "replica_1").newest(heads.get) == ["/step-4", "/step-2"]


@pytest.mark.slow
def test_the_process_asks_for_another_try():
    script = (
        "from torchft_plus.core.manager.end import process_end\n"
        "raise process_end.StorageUnavailable('/mnt/run cannot be read')"
    )
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert ended.returncode == 75 and "/mnt/run cannot be read" in ended.stderr
