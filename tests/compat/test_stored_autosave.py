"""A job resumes from the autosave that a release has written."""

import json
import os
import sys
from pathlib import Path

import pytest
import stored_autosave
import stored_state
from stored_autosave import SAVED_STEP, STEPS, job
from support import forks
from support.releases import stored_since
from support.stored_forms import one_of_each_form


def unpack(archive, folder):
    """The job's scripts have been edited since the release. Leave out of its record what no batch could show to be harmless."""
    expected = stored_state.unpack(archive, folder)
    for path in folder.rglob("job.json"):
        record = json.loads(path.read_text())
        identity = record["identity"]
        identity.pop("numbers_in_sources", None)
        if not record.get("samples"):
            parts = identity["program"].items()
            identity["program"] = {name: value for name, value in parts if not name.endswith(".py")}
        path.write_text(json.dumps(record))
    return expected


def run_in_this_process(folder, monkeypatch, variant):
    monkeypatch.chdir(folder)
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setenv(variant, "1")
    monkeypatch.setattr("sys.argv", ["stored_autosave.py", "job"])
    job()


def status_of(folder, *arguments, **variables):
    """Only torch is imported beforehand, so the product registers its exit handlers as in a cold start."""
    environment = os.environ | {"NUM_REPLICA_GROUPS": "1", **variables}
    command = [sys.executable, *arguments]
    return forks.run(command, preload=forks.TORCH, cwd=folder, env=environment, timeout=200).returncode


def assert_continued(folder, expected):
    observed = json.loads((folder / "observed.json").read_text())
    assert observed["steps"] == list(range(SAVED_STEP, STEPS))
    assert observed["weights"] == pytest.approx(expected["weights"], abs=1e-10)


@pytest.mark.usefixtures("full_shutdown")
@pytest.mark.parametrize("release", one_of_each_form(stored_since("0.4.0"), "autosave.tar.xz", ""))
def test_a_job_continues_from_the_autosave(tmp_path, release):
    expected = unpack(Path(__file__).with_name("fixtures") / release / "autosave.tar.xz", tmp_path)
    assert status_of(tmp_path, stored_autosave.__file__, "job") == 0
    assert_continued(tmp_path, expected)
    assert not list(tmp_path.rglob("job.json"))


@pytest.mark.parametrize("release", stored_since("0.4.0"))
def test_a_job_continues_from_a_file_that_omits_a_frozen_tensor(tmp_path, monkeypatch, release):
    expected = unpack(Path(__file__).with_name("fixtures") / release / "autosave_frozen.tar.xz", tmp_path)
    (file,) = tmp_path.rglob("*.safetensors")
    assert b'"torchft_plus":"2' in file.read_bytes()
    run_in_this_process(tmp_path, monkeypatch, "FROZEN")
    assert_continued(tmp_path, expected)


@pytest.mark.parametrize("release", stored_since("0.6.0"))
def test_a_job_continues_with_the_buffer_that_its_forward_has_written(tmp_path, monkeypatch, release):
    expected = unpack(Path(__file__).with_name("fixtures") / release / "autosave_bank.tar.xz", tmp_path)
    (file,) = tmp_path.rglob("*.safetensors")
    assert b"non-persistent buffers" in file.read_bytes()
    run_in_this_process(tmp_path, monkeypatch, "BANK")
    assert_continued(tmp_path, expected)


def test_a_job_continues_in_a_folder_whose_name_now_means_off(tmp_path, monkeypatch):
    expected = unpack(Path(__file__).with_name("fixtures") / "0.4.0/autosave_frozen.tar.xz", tmp_path)
    (tmp_path / "autosave").rename(tmp_path / "none")
    lone_manager = stored_autosave.lone_manager
    monkeypatch.setattr(stored_autosave, "lone_manager", lambda autosave: lone_manager(autosave="none"))
    run_in_this_process(tmp_path, monkeypatch, "FROZEN")
    assert_continued(tmp_path, expected)


@pytest.mark.long
@pytest.mark.usefixtures("full_shutdown")
@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("from concurrent.futures import ThreadPoolExecutor as P; idle = P(); idle.submit(int).result()", 0),
        ("raise SystemExit(1)", 1),
        ("atexit.register(os._exit, 1)", 1),
        ("threading.Timer(2, os._exit, [1]).start()", 1),
    ],
)
@pytest.mark.variants(long=2)
def test_without_a_launcher_only_a_failed_job_can_resume(tmp_path, ending, status):
    unpack(Path(__file__).with_name("fixtures") / "0.4.0/autosave.tar.xz", tmp_path)
    code = f"import atexit, os, sys, threading, stored_autosave; stored_autosave.job(); {ending}"
    (tmp_path / "script.py").write_text(code)
    variables = {"TORCHFT_PLUS_ON_PROGRAM_CHANGE": "warn", "PYTHONPATH": str(Path(__file__).parent)}
    assert status_of(tmp_path, "script.py", **variables) == status
    assert (tmp_path / "observed.json").exists()
    assert (tmp_path / "autosave/job.json").exists() == bool(status)
