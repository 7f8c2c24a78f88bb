"""A group that restarts after its source was edited stays out, unless the user accepts that."""

import json
import os
import py_compile
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from support import forks
from support.summaries import codes_of

from lighthouse.calls import LighthouseUnreachable
from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from lighthouse.history.programs import Programs, changed_parts
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import same_program
from torchft_plus.core.manager.start.same_program import StoredPrograms, objections
from torchft_plus.core.process import loaded_program
from torchft_plus.core.process.source_digests import digests_of

ROOT = Path(__file__).parents[4]
VARIABLES = {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"}
SCRIPT = """
import os, signal, time
from pathlib import Path
import torch, torchft_plus as ft
from recipe import loss

manager, model = ft.Manager(), torch.nn.Linear(2, 1)
rows = torch.utils.data.DataLoader(torch.linspace(0, 1, 1200).view(600, 2))
model, optimizer, loader = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.001), rows)
for batches in loader.steps(300):
    step = manager.current_step()
    if "replica_1" in os.environ.values() and step >= 3 and not Path("killed").exists():
        Path("killed").touch()
        Path("recipe/loss.py").write_text("FACTOR = 22")
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    for batch in batches:
        (loss.FACTOR * model(batch).square().sum()).backward()
    optimizer.step()
    Path(f"factor-{loss.FACTOR}").touch()
    if not (Path("factor-22").exists() or "differs from" in Path("run/logs/replica_1.0.log").read_text()):
        time.sleep(0.3)  # Leave time for the restart.
manager.shutdown()
"""
PRINT = "import json, pytest, helper; from torchft_plus.core.process.loaded_program import *; print(json.dumps(fingerprint()))"


def python(folder, *arguments):
    environment = os.environ | VARIABLES
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)


def run_with_an_edit(folder, setting="", script=SCRIPT):
    (folder / "recipe").mkdir()
    (folder / "recipe/loss.py").write_text("FACTOR = 1")
    (folder / "train.py").write_text(script)
    (folder / "run.toml").write_text(
        f"[fault_tolerance]\nenable = true\n{setting}\n"
        '[launch]\nreplicas = 2\nmax_restarts = 1\nfolder = "run"\ncommand = ["python", "train.py"]\n'
    )
    command, environment = [sys.executable, forks.LAUNCHER, "run", "run.toml"], os.environ | VARIABLES
    ended = forks.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    return (
        ended.returncode,
        " ".join(ended.stdout.split()),
        sorted(one.name for one in folder.glob("factor-*")),
    )


@pytest.mark.e2e
@pytest.mark.timeout(300)
@pytest.mark.long
def test_the_output_and_the_verdict_name_the_edited_file(tmp_path):
    status, output, factors = run_with_an_edit(tmp_path, 'on_program_change = "warn"\nbatch = "elastic"')
    assert (status, factors) == (0, ["factor-1", "factor-22"]), output
    assert "replica_1 runs another program than the run began with: it differs in recipe/loss.py" in output
    assert "recipe/loss.py [other_program]" in output.rpartition("Exit status")[2]


@pytest.mark.e2e
@pytest.mark.policy("other_program")
@pytest.mark.timeout(300)
def test_a_refused_group_never_trains_and_the_other_finishes(tmp_path):
    status, output, factors = run_with_an_edit(tmp_path)
    assert (status, factors) == (0, ["factor-1"]), output
    assert (
        "stays out, and the others continue: its program differs from the run's in recipe/loss.py" in output
    )
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert summary["steps"] == 300 and "other_program" not in codes_of(summary)


@pytest.mark.e2e
@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_run_stops_if_all_groups_restart_after_an_edit(tmp_path):
    kills_all = 'step >= 3 and not Path("killed" + os.environ["REPLICA_ID"]).exists()'
    script = SCRIPT.replace(
        '"replica_1" in os.environ.values() and step >= 3 and not Path("killed").exists()', kills_all
    )
    status, output, factors = run_with_an_edit(tmp_path, script=script)
    summary = json.loads((tmp_path / "run/summary.json").read_text())
    assert (status, summary["halted_for"], factors) == (2, "other_program", ["factor-1"]), output
    assert "differs from the run's in recipe/loss.py" in output and "other_program" not in codes_of(summary)


@pytest.mark.parametrize(
    ("part", "has_started", "is_launched", "stays_out"),
    [
        ("train.py", False, False, True),
        ("lr in run.toml", False, True, True),
        ("lr in run.toml", False, False, False),  # A group that is started by hand may have its own file.
        ("lr in run.toml", True, False, True),
        ("package triton", False, True, False),  # Hosts may differ from the start.
        ("package triton", True, True, True),
    ],
)
def test_which_changes_keep_a_group_out(part, has_started, is_launched, stays_out):
    first, own = {part: "1"}, {part: "2", "late.py": "3"}
    assert objections(first, first if has_started else None, own, is_launched) == [part] * stays_out
    assert stays_out or not objections(first, own, own, is_launched)


@pytest.mark.parametrize("answers", [[True, True], [False, True], [True, False]])
def test_a_changed_group_ends_the_run_only_if_the_lighthouse_has_answered(monkeypatch, answers):
    replies = [None if answer else LighthouseUnreachable("down") for answer in answers]
    monkeypatch.setattr(same_program, "fetch_status", Mock(side_effect=replies))
    monkeypatch.setattr(same_program, "launch_id", lambda: "launch")
    monkeypatch.setattr(same_program.exit_status, "end_now", lambda _, status: sys.exit(status))
    events = Mock()
    with pytest.raises(SettingsError if all(answers) else SystemExit, match=r"Launch the run again|^75$"):
        same_program._turn_away(Mock(), events, lambda: False, Mock(), ["train.py"])
    assert [call.args[0] for call in events.emit.call_args_list] == ["gave_up" if all(answers) else "fatal"]


def test_a_launch_without_a_launcher_replaces_the_fingerprints_of_an_earlier_one(tmp_path):
    first, second = (StoredPrograms(tmp_path, 0, group) for group in "ab")
    old, new = {"train.py": "1"}, {"train.py": "2"}
    assert [first.admit(old, False), second.admit(old, False), first.admit(new, False)] == [
        [],
        [],
        ["train.py"],
    ]
    first.begin_launch(new)
    assert [second.admit(new, False), second.admit(old, False)] == [[], ["train.py"]]


def test_files_that_the_run_writes_and_harmless_edits_keep_no_group_out(tmp_path):
    script = """
import sys, time
from pathlib import Path
Path("out.yaml").write_text(f"began: {time.time()}")
Path("generated.py").write_text(f"BEGAN = {time.time()}")
import generated, helper
from torchft_plus.core.manager.start.same_program import StoredPrograms, fingerprint
print(*StoredPrograms(Path("events"), 0, "a").admit(fingerprint(), True))
"""

    def start(helper):
        (tmp_path / "helper.py").write_text(helper)
        os.utime(tmp_path / "helper.py", (len(helper), len(helper)))
        ended = forks.run(
            [sys.executable, "train.py", "--dump=out.yaml"],
            cwd=tmp_path,
            env=os.environ | VARIABLES,
            capture_output=True,
            text=True,
            timeout=280,
        )
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.split()

    (tmp_path / "train.py").write_text(script)
    assert [start(helper) for helper in ("a = 1", "# Why.\na = 1\n", "a = 2")] == [[], [], ["helper.py"]]


@pytest.mark.policy("other_program")
@pytest.mark.parametrize(
    ("folder", "file", "is_imported_again", "stays_out"),
    [
        (".", "helper.py", False, True),
        (".", "train.py", False, True),
        (".", "helper.py", True, False),  # The run generates it once.
        (".cache", "helper.py", False, False),
    ],
)
def test_an_edit_while_the_first_group_starts_keeps_a_restarted_one_out(
    tmp_path, monkeypatch, folder, file, is_imported_again, stays_out
):
    monkeypatch.chdir(tmp_path)
    source = tmp_path / folder / file
    source.parent.mkdir(exist_ok=True)
    source.write_text("a = 2")
    if is_imported_again:
        py_compile.compile(str(source))

    def start(is_written_meanwhile):
        for name, empty in {"_parts": {}, "_numbers": {}, "_rewrites": {}, "_written": set()}.items():
            monkeypatch.setattr(loaded_program, name, empty)
        monkeypatch.setattr(same_program, "_outputs", set())
        monkeypatch.setattr(loaded_program, "_is_newer_than_process", lambda _: is_written_meanwhile)
        loaded_program._note_source("__main__" if file == "train.py" else "helper", source)
        return StoredPrograms(tmp_path / "events", 0, "a").admit(loaded_program._parts, False)

    assert [start(True), start(True), start(False)] == [[], [], [file] * stays_out]


@pytest.mark.parametrize(
    ("edited", "has_same_code", "has_same_numbers"),
    [
        ('# 3 "\r\n\r\nif a1:  # it\'s 4\r\n    b = f(1e-3, "#5")  \r\n', True, True),
        ('if a1:\n    b = f(1e-3, "#6")', False, True),
        ('if a2:\n    b = g(1e-3, "#5")', False, True),
        ('if a1:\nb = f(1e-3, "#5")', False, True),
        ('if a1:\n    b = f(1e-4, "#5")', False, False),
    ],
)
def test_the_digests_of_a_source_file(edited, has_same_code, has_same_numbers):
    old, new = digests_of(b'if a1:\n    b = f(1e-3, "#5")'), digests_of(edited.encode())
    assert (old.code == new.code, old.numbers == new.numbers) == (has_same_code, has_same_numbers)
    assert not changed_parts({"a.py": new.text}, {"a.py": f"{new.text}|{new.code}"})


def test_the_fingerprint_follows_sources_packages_and_training_settings(tmp_path):
    def parts(helper="", rate=1, replicas=2):
        (tmp_path / "helper.py").write_text(helper)
        (tmp_path / "run.toml").write_text(
            f'token = "secret"\noptimizer.lr = {rate}\nlaunch.replicas = {replicas}'
        )
        return json.loads(python(tmp_path, "-c", PRINT, "--config=run.toml").stdout)

    first = parts()
    assert first["package pytest"] == pytest.__version__ and "secret" not in first.values()
    assert [name for name in first if name.endswith(".py")] == ["helper.py"]
    changed = parts("x = 1", rate=2, replicas=3).items() ^ first.items()
    assert {name for name, _ in changed} == {"helper.py", "optimizer.lr in run.toml"}


def test_only_shared_parts_of_the_same_version_are_compared():
    programs = Programs()

    def add(group, version, parts):
        return programs.add(Event(group, 0, 0.0, "program", fields={"parts": parts, "version": version}))

    assert add("a", 1, {"train.py": "1", "package wandb": "2"}) is None
    assert add("b", 1, {"train.py": "1", "late.py": "3"}) is None
    assert add("b", 2, {"train.py": "4"}) is None and programs.reservations() == []
    assert add("c", 1, {"train.py": "1", "late.py": "5"}).endswith("differs in late.py")
    assert programs.reservations() == [
        Reservation(Code.OTHER_PROGRAM, "c ran another program, which differs in late.py")
    ]


def test_the_verdict_names_the_updates_that_did_not_complete():
    programs = Programs()
    for version, state, contributed in ((2, "reverted", False), (3, "completed", True), (4, "failed", True)):
        programs.add(Event("a", 0, 0.0, "commit", fields={"version": version, "contributed": contributed}))
        programs.add(Event("launcher", 0, 0.0, "update", fields={"version": version, "state": state}))
    assert programs.reservations() == [
        Reservation(Code.UPDATE_NOT_APPLIED, "the update to version 2 was reverted"),
        Reservation(
            Code.UPDATE_LEFT_TRACES,
            "the update to version 4 is unfinished, and that version's gradients are in the result",
        ),
    ]


@pytest.mark.policy("update_left_traces")
@pytest.mark.parametrize(
    ("commits", "ending"),
    [
        ([(2, 11, 3), (1, 12, 4)], ", and that version's gradients are in the result"),
        ([(2, 11, 3), (2, 12, 3), (1, 12, 4)], ", and that version's gradients are in the result"),
        ([(2, 11, 3), (1, 10, 2), (1, 11, 3)], ", and that version's gradients are in the result"),
        ([(2, 20, 3), (2, 11, 4), (1, 12, 5)], ", and that version's gradients are in the result"),
        ([(2, 20, 3), (2, 11, 4), (1, 11, 5)], ""),
    ],
)
def test_a_reverted_version_is_in_the_result_unless_all_its_steps_were_trained_again(commits, ending):
    programs = Programs()
    for version, step, quorum_id in commits:
        fields = {"version": version, "step": step, "quorum_id": quorum_id, "contributed": True}
        programs.add(Event("a", 0, 0.0, "commit", fields=fields))
    programs.add(Event("launcher", 0, 0.0, "update", fields={"version": 2, "state": "reverted"}))
    assert programs.reservations() == [
        Reservation(
            Code.UPDATE_LEFT_TRACES if ending else Code.UPDATE_NOT_APPLIED,
            f"the update to version 2 was reverted{ending}",
        )
    ]
    assert policy.unaccepted(programs.reservations(), ()) == [Code.UPDATE_LEFT_TRACES] * bool(ending)


def test_modules_may_be_imported_while_the_fingerprint_is_taken(tmp_path):
    """Any allocation can run the collector, and with it other Python code or threads."""
    script = """
import gc, itertools, sys
from torchft_plus.core.process.loaded_program import fingerprint
sys.modules.update({f"early_{number}": sys for number in range(5000)})  # More than the free list of tuples.
late = itertools.count()
gc.callbacks.append(lambda *_: sys.modules.setdefault(f"late_{next(late)}", sys))
assert "package torchft_plus" in fingerprint()
"""
    ended = python(tmp_path, "-c", script)
    assert ended.returncode == 0, ended.stderr
