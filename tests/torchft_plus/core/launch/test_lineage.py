"""Which launches form one training, and what a launch says about its settings. The ranks are only their events."""

import itertools
import json
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

import fsspec
import pytest
from support.launching import eventually

from lighthouse.core.ids import COUNTER_BITS
from lighthouse.history.event import Event
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.launch_record import CONTINUES_VARIABLE
from torchft_plus.core.launch.lineage import search
from torchft_plus.core.launch.lineage.recorder import LaunchRecorder
from torchft_plus.core.launch.lineage.search import earlier_launches, launches_of
from torchft_plus.core.launch.lineage.training import training_of
from torchft_plus.core.process import provenance

RUN_FILE = """\
[optimizer]
lr = 1e-3
[fault_tolerance]
enable = true
[launch]
replicas = 2
"""
EPOCHS = itertools.count(1000)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    # Other workers give out the same quorum ids, so their launches must not be found.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    Path("run.toml").write_text(RUN_FILE)


class Launch:
    """A launcher's recorder, with the events and the notes of its ranks."""

    def __init__(self, folder, *overrides, run_id="", **environment):
        self.folder = Path(folder).absolute()
        self.folder.mkdir(parents=True, exist_ok=True)
        self.said = []
        run = RunFile.load(Path("run.toml"), overrides)
        self.recorder = LaunchRecorder(
            run, self.folder, environment, run_id, self.said.append, lambda do: do()
        )
        self.recorder.start()
        eventually(lambda: str(self.folder.parent) in search._indexed(os.path.abspath("run.toml")))
        self.quorum_id = next(EPOCHS) << COUNTER_BITS | 1

    def feed(self, kind, **fields):
        self.recorder.feed(Event("replica_0", 0, 1.0, kind, fields=fields))

    def train(self, base=(0, 0), place="saves", has_notes=True, resolved=None):
        self.place = place if "://" in place else os.path.abspath(place)
        self.has_notes = has_notes
        self.feed("quorum", quorum_id=self.quorum_id)
        fields = {"checkpoints": self.place if has_notes else "", "settings": resolved or {}}
        self.feed("configured", base_step=base[0], base_quorum_id=base[1], **fields)
        return self

    def save(self, step):
        """Return the commit that the checkpoint holds."""
        if self.has_notes:
            self.note = provenance.encoded(
                replace(self.recorder.launch, settings={}, run_file="", has_output=True)
            )
            name = provenance.note_name(self.quorum_id, self.recorder.launch.id)
            with fsspec.open(f"{self.place}/{provenance.NOTES}/{name}", "wb", auto_mkdir=True) as file:
                file.write(self.note)
        self.feed("saved", step=step, path=f"{self.place}/step-{step}")
        return step, self.quorum_id + 2

    def end(self, has_finished=False):
        self.recorder.close(has_finished)
        return self


def saved(folder, step, *overrides, **training):
    launch = Launch(folder, *overrides).train(**training)
    commit = launch.save(step)
    launch.end()
    return commit


def names(place):
    return [os.path.basename(launch.folder) for launch in launches_of(place)]


@pytest.mark.parametrize("has_notes", [True, False])
def test_a_training_has_its_failed_starts_its_rollbacks_and_its_last_attempt(has_notes):
    Launch("outputs/refused").end()
    Launch("outputs/died").train(has_notes=has_notes)
    first = saved("outputs/first", 10, has_notes=has_notes)
    saved("elsewhere/spiked", 20, "--optimizer.lr", "1e-2", base=first, has_notes=has_notes)
    back = saved("outputs/back", 15, "--launch.replicas", "3", base=first, has_notes=has_notes)
    Launch("outputs/unsaved").train(back, has_notes=has_notes).end()
    Launch("outputs/waiting")
    whole = ["refused", "died", "first", "spiked", "back", "unsaved", "waiting"]
    assert names("run.toml") == names("saves") == names("saves/step-10") == whole
    assert names("outputs/back") == whole[:5]
    launches = dict(zip(whole, launches_of("saves"), strict=True))
    assert launches["back"].continues == launches["spiked"].continues == launches["first"].id
    assert [one.from_step for one in launches.values()] == [None, 0, 0, 10, 10, 15, None]


def test_a_fresh_start_in_the_same_folder_is_another_training():
    saved("outputs/old", 10)
    Launch("outputs/refused").end()
    saved("outputs/new", 5)
    assert names("run.toml") == names("saves") == ["refused", "new"]
    assert names("outputs/old") == ["old"]


def test_a_finished_run_without_checkpoints_is_not_repeated_by_the_next():
    Launch("outputs/a").train(has_notes=False).end(has_finished=True)
    Launch("outputs/b").train(has_notes=False).end()
    assert names("run.toml") == ["b"]


def test_the_runs_of_a_sweep_share_only_the_launches_before_their_fork():
    Launch("outputs/other").train(place="other").end()
    base = saved("outputs/base", 10)
    shutil.copytree("saves", "b")
    a = saved("outputs/a1", 20, base=base)
    assert names("b") == ["base"]
    saved("outputs/b1", 20, base=base, place="b")
    saved("outputs/a2", 30, base=a)
    assert (names("saves"), names("b")) == (["base", "a1", "a2"], ["base", "b1"])


def test_branches_that_only_start_from_one_folder_stay_apart():
    base = saved("outputs/base", 10)
    for name in "ab":
        branch = Launch(f"outputs/{name}").train(base)
        branch.feed("saved", step=20, path=os.path.abspath(f"{name}/step-20"))
    assert (names("saves"), names("b")) == (["base"], ["base", "b"])


def test_runs_at_the_same_time_are_no_attempts_of_each_other():
    running = Launch("outputs/a").train(has_notes=False)
    Launch("outputs/b").train(has_notes=False).end()
    (running.folder / "events").mkdir()
    (running.folder / "events/replica_0.0.jsonl").write_text(
        json.dumps({"time": time.time(), "kind": "commit"})
    )
    assert names("outputs/b") == ["b"]
    running.end()
    assert names("outputs/b") == ["b"]


def test_a_trial_that_has_left_nothing_weeks_ago_is_no_attempt():
    with mock.patch.object(time, "time", return_value=time.time() - 28 * 86_400):
        Launch("outputs/trial").train().end()
        Launch("outputs/refused").end()
    saved("outputs/real", 10)
    assert names("run.toml") == ["real"]


def test_runs_whose_lighthouses_start_together_are_told_apart_by_their_folders():
    a, b = Launch("outputs/a"), Launch("outputs/b")
    b.quorum_id = a.quorum_id
    commit = a.train(place="a").save(10)
    b.train(place="b").save(10)
    for name in "ab":
        saved(f"outputs/{name}2", 20, base=commit, place=name)
    assert (names("a"), names("b")) == (["a", "a2"], ["b", "b2"])


@pytest.mark.parametrize("kind", ["chain", "run id"])
def test_the_launches_of_one_submission_belong_together_even_if_one_starts_over(kind):
    given = {"run_id": "job-7"} if kind == "run id" else {CONTINUES_VARIABLE: os.path.abspath("runs/1")}
    Launch("runs/1", **given).train(has_notes=False, place="runs/1/autosave").save(5)
    Launch("runs/2", **given).train(has_notes=False).end()
    assert names("runs") == ["1", "2"]


@pytest.mark.parametrize("carry", [shutil.move, shutil.copytree])
def test_a_project_is_found_in_its_new_place_by_another_user(tmp_path, monkeypatch, carry):
    saved("outputs/b", 20, base=saved("outputs/a", 10))
    monkeypatch.chdir(tmp_path)
    carry(tmp_path / "project", tmp_path / "moved")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    for place in ("moved/run.toml", "moved/saves", "moved/outputs/b"):
        assert [one.folder for one in launches_of(place)] == [
            f"{tmp_path}/moved/outputs/{name}" for name in "ab"
        ]


def test_a_moved_checkpoint_folder_keeps_its_discarded_launches():
    first = saved("outputs/first", 10)
    saved("outputs/discarded", 20, base=first)
    os.renames("saves", "archive/saves")
    saved("outputs/back", 20, base=first, place="archive/saves")
    assert names("run.toml") == names("archive") == ["first", "discarded", "back"]


def test_run_folders_may_be_renamed_or_removed():
    first = saved("run", 10)
    os.rename("run", "run1")
    second = saved("run", 20, base=first)
    shutil.rmtree("run")
    saved("run", 30, base=second)
    assert names("saves") == names("run.toml") == ["run1", "", "run"]


def test_a_folder_in_a_bucket_leads_to_the_launches(tmp_path, monkeypatch):
    url = f"memory://{tmp_path.name}/saves"
    saved("runs/b", 20, base=saved("runs/a", 10, place=url), place=url)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
    assert names(url) == ["a", "b"]
    assert names(f"{url}-absent") == []


def test_the_launches_that_one_lighthouse_serves_in_turn_are_told_apart():
    first = Launch("outputs/first").train()
    commit = first.save(10)
    second = Launch("outputs/second")
    second.quorum_id = first.quorum_id + 5
    second.train(commit).save(20)
    back = Launch("outputs/back").train(commit).end()
    assert back.recorder.launch.continues == first.recorder.launch.id


def test_a_launch_prints_what_differs_from_the_writer_of_its_checkpoint():
    lowered = ("--optimizer.lr", "1e-4", "--fault_tolerance.job_id", "a", "--launch.folder", "outputs/first")
    first = saved("outputs/first", 10, *lowered, resolved={"model.dim": "256"})
    saved("outputs/second", 20, "--launch.replicas", "5", base=first, resolved={"model.dim": "256"})
    back = Launch("outputs/back", "--launch.env.LEVEL=high").train(first, resolved={"model.dim": "512"}).end()
    (message,) = back.said
    heading, dim, rate, level = message.split("\n  ")
    assert os.path.abspath("outputs/first") in heading
    assert (dim, rate) == ("model.dim: 256 -> 512", "optimizer.lr: 0.0001 -> 0.001")
    assert level.startswith("launch.env.LEVEL: (not set) -> (hidden ")
    assert list(launches_of("run.toml")[-1].changes) == [dim, rate, level]
    (message,) = Launch("outputs/same", *lowered[:2]).train(first, resolved={"model.dim": "256"}).end().said
    assert message.endswith("with the same settings.")


def test_the_note_beside_the_checkpoint_stands_in_for_a_lost_run_folder():
    lost = Launch("pod/run").train(place="memory://lost/saves", resolved={"optimizer.lr": "0.0001"})
    commit = lost.save(10)
    shutil.rmtree("pod")
    new = Launch("pod/run").train(commit, place="memory://lost/saves", resolved={"optimizer.lr": "0.001"})
    new.feed("predecessor", note=lost.note.decode())
    assert new.end().said[0].split("\n  ")[1:] == ["optimizer.lr: 0.0001 -> 0.001"]


def test_a_launcher_that_adopts_the_run_keeps_its_record():
    first = saved("outputs/first", 10)
    before = Launch("outputs/run").train(first).end()
    after = Launch("outputs/run").train((15, before.quorum_id)).end()
    assert after.said == [] and names("run.toml") == ["first", "run"]
    assert (after.recorder.launch.id, after.recorder.launch.from_step) == (before.recorder.launch.id, 10)


def test_no_secret_of_the_run_file_is_stored():
    Path("run.toml").write_text(
        f'{RUN_FILE}command = ["python", "train.py", "--token", "pl4nted", "--lr", "3"]\nenv = {{ A = "pl4nted" }}\n'
        'host_check = ["check", "pl4nted"]\n'
        '[[launch.workers]]\nname = "w"\ncommand = ["serve", "pl4nted"]\nenv = { B = "pl4nted" }\n'
    )
    launch = Launch("run", "--launch.env.C=pl4nted", "--fault_tolerance.autosave", "s3://a:pl4nted@b/c")
    launch.train(place="s3://a:pl4nted@b/c").end()
    assert "pl4nted" not in Path("run", provenance.FILE).read_text()
    assert launch.recorder.launch.settings["--lr"] == "3"
    assert "4711" not in Launch("run2", "--launch.env.D=4711").recorder.launch.settings["launch.env.D"]


def test_a_starting_launcher_gets_the_likely_training_and_a_rehearsal_none():
    saved("outputs/b", 20, base=saved("outputs/a", 10))
    saved("outputs/sweep", 10, "--job.dump_folder", "other", place="other")

    def earlier(*overrides):
        launches = earlier_launches(RunFile.load(Path("run.toml"), overrides), Path("new/run").absolute(), {})
        return [os.path.basename(launch.folder) for launch in launches]

    assert earlier() == earlier("--optimizer.lr", "5") == ["a", "b"]
    assert earlier("--job.dump_folder", "third") == earlier("--launch.rehearse") == []


def test_a_damaged_record_is_skipped_and_a_later_format_is_named():
    saved("outputs/b", 20, base=saved("outputs/a", 10))
    record = Path("outputs/a", provenance.FILE)
    stored = json.loads(record.read_text())
    record.write_text("{")
    assert names("run.toml") == ["", "b"]
    record.write_text(json.dumps(stored | {"format": provenance.FORMAT + 1}))
    with pytest.raises(ConfigError, match="format version 2"):
        launches_of("outputs/a")


def test_a_long_training_needs_no_recursion():
    launches = [
        provenance.Provenance(
            f"{n:x}", n, from_step=n, from_quorum=n << COUNTER_BITS, quorums=[(n + 1) << COUNTER_BITS]
        )
        for n in range(5000)
    ]
    assert len(training_of(launches[-1], launches)) == len(launches)
