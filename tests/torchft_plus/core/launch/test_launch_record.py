"""Ranks, agents, adopting launchers and later jobs get the run file of their launch, whatever has become of the file."""

import argparse
import itertools
import os
import signal
import stat
from pathlib import Path
from unittest import mock

import pytest

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch import launch_record
from torchft_plus.core.launch.host.rank_environment import common_environment, rank_command
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.process import launch_file
from torchft_plus.core.process.command import Command
from torchft_plus.core.process.named_files import settings_in_files
from torchft_plus.tools.commands.batch.launches import Launches

FILE = Path("run.toml")
TEXT = '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\n[training]\nsteps = 10\ndataset = "train"\n'
ON_HOSTS = ["--launch.backend=agents"]

pytestmark = pytest.mark.policy("other_program")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    FILE.write_text(TEXT)
    with mock.patch.dict(os.environ):
        yield


def dataset_of(run):
    return run.training["training"]["dataset"]


@pytest.mark.parametrize("edited", [TEXT.replace('"train"', '"valid"'), "[half written", None])
def test_a_rank_reads_the_file_of_its_launch(edited):
    run = RunFile.load(FILE)
    command = Command(rank_command(run)[2:])
    parts = dict(settings_in_files(command))
    FILE.unlink() if edited is None else FILE.write_text(edited)
    os.environ.update(common_environment({}, run))
    assert RunFile.load(FILE) == run and RunFile.load(FILE.absolute()).text == TEXT
    assert dict(settings_in_files(command)) == parts
    # A script reads the file itself, so its fingerprint must show the edit.
    assert dict(settings_in_files(Command(["train.py", "--config", str(FILE)]))) != parts
    with pytest.raises(ConfigError, match=r"other\.toml cannot be read"):
        RunFile.load(Path("other.toml"))


def test_the_ranks_of_a_version_read_its_own_copy():
    run = RunFile.load(FILE, ["--launch.copy_code=true"])
    assert not common_environment(launch_file.variables(FILE, TEXT), run)[launch_file.VARIABLE]


def test_a_file_that_does_not_fit_into_a_variable_is_not_passed_on(caplog):
    assert launch_file.variables(FILE, os.urandom(200_000).hex()) == {launch_file.VARIABLE: ""}
    assert "too large" in caplog.text


def test_an_adopting_launcher_keeps_only_its_own_settings():
    first = RunFile.load(FILE, [*ON_HOSTS, "--training.steps=20", "--launch.env.HF_TOKEN=secret"])
    launch_record.write(Path(), first)
    assert stat.S_IMODE(os.stat(launch_record.FILE).st_mode) == 0o600
    FILE.write_text(TEXT.replace('"train"', '"valid"'))
    second = RunFile.load(FILE, [*ON_HOSTS, "--launch.address=new-host", "--fault_tolerance.exact_sums=true"])
    run = launch_record.adopted(second, Path())
    assert (run.text, run.steps, run.arguments) == (TEXT, 20, first.arguments)
    assert (run.fault_tolerance, run.launch.env) == (first.fault_tolerance, first.launch.env)
    assert run.launch.cluster.address == "new-host"
    Path(launch_record.FILE).write_text("{")
    assert launch_record.adopted(second, Path()) is second
    Path(launch_record.FILE).write_text('{"format": 99}')
    with pytest.raises(ConfigError, match=r"launch\.json has format version 99"):
        launch_record.adopted(second, Path())


def test_an_agent_that_the_user_restarts_reads_the_file_of_a_launch_that_is_still_going():
    assert launch_record.for_own_agent(FILE, ON_HOSTS, Path()) is None
    launch_record.write(Path(), RunFile.load(FILE, ON_HOSTS))
    FILE.write_text("[half written")
    assert launch_record.for_own_agent(FILE, ON_HOSTS, Path()).text == TEXT
    Path("summary.json").touch()
    assert launch_record.for_own_agent(FILE, ON_HOSTS, Path()) is None


def start_job(monkeypatch, chain, start, *overrides):
    """Do what one start of a batch job and its launcher do. Return the run that the launcher has read, and its folder."""
    found = []

    def launcher(_, words, *__, **___):
        run = RunFile.load(FILE, words[words.index(str(FILE)) + 1 :])
        folder = Path(run.launch.folder)
        (folder / "events").mkdir(parents=True)
        if run.launch.copy_code:
            versions.create(folder / "versions", 1, run)
        if earlier := os.environ.get(launch_record.CONTINUES_VARIABLE):
            launch_record.inherit_program(Path(earlier), folder, run)
        launch_record.write(folder, run)
        found.extend([run, folder])
        return 138

    os.environ.update(TORCHFT_PLUS_CHAIN=chain, TORCHFT_PLUS_SUCCESSION=start)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Launches, "call", launcher)
    options = argparse.Namespace(folder="outputs", max_jobs=3, share_autosave=False)
    Launches(options, [str(FILE), *overrides]).train(start, print)
    return found


def test_a_requeued_job_and_a_chain_continue_their_launch_and_a_new_job_reads_the_file(monkeypatch):
    _, folder = start_job(monkeypatch, "7", "7.0")
    (folder / "events/program.0.json").write_text("{}")
    FILE.write_text(TEXT.replace('"train"', '"valid"'))
    for start in ("7.1", "8.0"):
        run, folder = start_job(monkeypatch, "7", start)
        assert dataset_of(run) == "train" and (folder / "events/program.0.json").exists()
    run, folder = start_job(monkeypatch, "9", "9.0")
    assert dataset_of(run) == "valid" and not (folder / "events/program.0.json").exists()


def test_a_chain_with_copies_of_the_code_continues_with_its_last_update(monkeypatch):
    keys = ("--launch.copy_code=true", '--launch.command=["python", "train.py"]')
    script = Path("train.py").resolve()
    script.write_text("first")
    _, folder = start_job(monkeypatch, "7", "7.0", *keys)
    script.write_text("second")
    updated = RunFile.read(
        FILE,
        [("launch", "command", '["python", "train.py", "-v"]')],
        text=TEXT.replace('"train"', '"more"'),
    )
    versions.create(folder / "versions", 2, updated)
    versions.write(folder / "versions/state.json", {"stable": 2})
    script.write_text("third")
    for start in ("8.0", "9.0"):
        run, folder = start_job(monkeypatch, "7", start, *keys)
        assert (dataset_of(run), run.launch.command[-1]) == ("more", "-v")
        assert Path(f"{folder}/versions/1/files{script}").read_text() == "second"


def test_later_tries_keep_the_run_file_and_the_command_of_an_update():
    Path("train.py").touch()
    run = RunFile.load(FILE, ["--launch.copy_code=true", '--launch.command=["python", "train.py"]'])
    overrides = [("launch", "command", '["python", "train.py", "-v"]')]
    tries = [Path(f"try-{number}").absolute() for number in range(3)]
    versions.create(tries[0] / "versions", 1, run)
    launch_record.write(tries[0], run)
    assert launch_record.with_updates(tries[0], run, {}) is run
    versions.create(
        tries[0] / "versions", 2, RunFile.read(FILE, overrides, text=TEXT.replace('"train"', '"more"'))
    )
    versions.write(tries[0] / "versions" / versions.STATE, {"stable": 2})
    for earlier, folder in itertools.pairwise(tries):
        versions.create(folder / "versions", 1, launch_record.with_updates(earlier, run, {}))
        launch_record.write(folder, run)
        assert dataset_of(versions.described_by(folder / "versions", 1)) == "more"
        assert versions.run_of(folder / "versions", 1, run).launch.command[-1] == "-v"
