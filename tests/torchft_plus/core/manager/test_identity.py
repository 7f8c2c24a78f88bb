"""Which changes to a group's command change which of its traits."""

import sys

import pytest

from lighthouse.common.reservations import Code
from lighthouse.common.wire import MAX_TRAITS, name_in
from lighthouse.core.run_traits import differences, restart_key
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.start.identity import describe, is_among
from torchft_plus.core.process import loaded_program
from torchft_plus.core.process.launch_id import launch_id, new_incarnation


@pytest.fixture
def identity(monkeypatch, tmp_path):
    """Describes a new process with this command, which may begin with variables."""
    monkeypatch.chdir(tmp_path)

    def of(line, output_folder="", accepted=(), checkpoint_folders=()):
        words = line.split()
        with monkeypatch.context() as patch:
            while "=" in words[0]:
                patch.setenv(*words.pop(0).split("="))
            patch.setattr(sys, "argv", words)
            for name, empty in (("_parts", {}), ("_numbers", {}), ("_written", set()), ("_rewrites", {})):
                patch.setattr(loaded_program, name, empty)
            patch.setattr(loaded_program, "_is_newer_than_process", lambda file: file.name == "written.yaml")
            patch.setattr(loaded_program, "note_modules", note_recipe)
            settings = Settings.resolve(min_replica_size=1, lighthouse_address="127.0.0.1:1")
            return describe(settings, output_folder, checkpoint_folders, accepted)

    def note_recipe():
        if (tmp_path / "recipe.py").exists():
            loaded_program._note_source("recipe", tmp_path / "recipe.py")

    return of


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("a.py --fault_tolerance.replica_id 0", "a.py --fault_tolerance.replica_id=1", []),
        ("a.py --replica-id 0 --local-rank=0", "a.py --group 1 --node_rank 1", []),
        ("REPLICA_ID=0 a.py --out a --slope -1", "REPLICA_ID=1 ./a.py --slope=-1 --out=a", []),
        ("a.py", "a.py --resume_from_checkpoint out/step-4", []),
        ("a.py --slope 1", "a.py --resume epoch=3.ckpt --slope 1", []),
        ("a.py fit", "a.py fit --ckpt_path last", []),
        ("/cuda/site-packages/tool/main.py", "/rocm/site-packages/tool/main.py", []),
        ("TORCHFT_PLUS_EVENTS=r/hosts/a/events a.py", "TORCHFT_PLUS_EVENTS=r/hosts/b/events a.py", []),
        ("a.py", "b.py", ["program"]),
        ("a.py --slope 1.0", "a.py --slope -1.0", ["--slope", "arguments"]),
        ("a.py", "a.py --debug.seed 7", ["--debug.seed", "arguments"]),
        ("a.py --group_size 4", "a.py --group_size 8", ["--group_size", "arguments"]),
        ("a.py --wandb_group a", "a.py --wandb_group b", ["--wandb_group", "arguments"]),
        ("a.py optim.lr=0.1", "a.py optim.lr=0.2", ["arguments"]),
        ("a.py first", "a.py second", ["arguments"]),
        ("SEED=1 a.py", "a.py", ["variables for the seed or learning rate"]),
        ("TORCHFT_PLUS_EVENTS=a a.py", "TORCHFT_PLUS_EVENTS=b a.py", ["TORCHFT_PLUS_EVENTS"]),
        ("TORCHFT_PLUS_AUTOSAVE=a a.py", "TORCHFT_PLUS_AUTOSAVE=b a.py", ["autosave folder"]),
    ],
)
def test_commands(identity, one, other, expected):
    assert differences(identity(one).traits, [identity(other).traits]) == expected


@pytest.mark.parametrize(
    ("folders", "expected"),
    [(["logs/version_1/best/"], []), ([], []), (["other/version_0/best"], ["checkpoint folder"])],
)
def test_checkpoint_folders(identity, folders, expected):
    first = identity("a.py", checkpoint_folders=["logs/version_0/best"]).traits
    assert differences(identity("a.py", checkpoint_folders=folders).traits, [first]) == expected


def test_folders(identity, monkeypatch, tmp_path):
    first = identity("a.py", "out").traits
    assert differences(identity("a.py", "./out/").traits, [first]) == []
    assert differences(identity("a.py", "other").traits, [first]) == ["output folder"]
    assert differences(identity(f"{tmp_path}/a.py", "out").traits, [first]) == []
    monkeypatch.chdir(tmp_path.parent)
    assert differences(identity(f"{tmp_path}/a.py", "out").traits, [first]) == ["working folder"]


@pytest.mark.parametrize(
    ("file", "before", "after", "expected"),
    [
        ("job.toml", "steps = 10", "steps = 20", ["steps in job.toml"]),
        ("job.toml", "steps = 10", "steps = 10\nlr = 1", ["the keys of job.toml"]),
        ("job.toml", "fault_tolerance.replica_id = 0", "fault_tolerance.replica_id = 1", []),
        ("job.yaml", "steps: 10", "steps: 20", ["job.yaml"]),
        ("written.yaml", "began: 10", "began: 20", []),
        ("recipe.py", "steps = 10", "steps = 20", ["recipe.py"]),
        ("recipe.py", "steps = 10", "steps = 10  # A trial.", []),
    ],
)
def test_an_edit_is_a_difference_but_keeps_the_command(identity, tmp_path, file, before, after, expected):
    (tmp_path / file).write_text(before)
    first = identity(f"a.py {file}")
    (tmp_path / file).write_text(after)
    second = identity(f"a.py {file}")
    assert differences(second.traits, [first.traits]) == expected and second.command == first.command
    assert differences(identity(f"a.py {file}", accepted=[Code.OTHER_PROGRAM]).traits, [first.traits]) == []


@pytest.mark.parametrize(
    ("flags", "is_same"), [("--seed 3 --replica-id 1", True), ("--lr 0.2", False), ("--out b", False)]
)
def test_a_late_restart_may_draw_a_new_seed(identity, flags, is_same):
    assert (identity(f"a.py {flags}").command == identity("a.py").command) == is_same


@pytest.mark.parametrize("job", ["", "TORCHFT_PLUS_JOB_ID=mine"])
def test_a_late_group_knows_itself_before_it_has_built_anything(identity, monkeypatch, job):
    late = [restart_key("a", identity(f"{job} a.py --seed 1", "out").traits)]
    for seed, expected in (("1", True), ("2", False)):
        monkeypatch.setattr(sys, "argv", ["a.py", "--seed", seed])
        assert is_among(late, "a") == expected and not is_among(late, "b")


def test_no_value_leaves_the_process(identity, tmp_path):
    (tmp_path / "job.toml").write_text('key = "hunter2"')
    sent = identity(
        "LR=hunter2 a.py job.toml --key hunter2 --key=hunter2 --key hunter2== -hunter2 hunter2", "hunter2"
    )
    assert "--key" in sent.traits and "hunter2" not in repr(sent)


def test_any_command_fits_into_a_hello(identity, tmp_path):
    (tmp_path / "job.toml").write_text(f'"a\\nb" = 1\n{"c" * 300} = 1')
    flags = " ".join(f"--flag{number}" for number in range(MAX_TRAITS))
    for line in ("a.py job.toml", f"a.py {flags}"):
        traits = identity(line).traits
        assert len(traits) <= MAX_TRAITS and all(name_in(name, "traits") for name in traits)
    assert differences(identity(f"a.py {flags} --last").traits, [traits]) == ["arguments"]


def test_a_launch_keeps_its_id_after_a_group_was_given_up(monkeypatch):
    first = new_incarnation(None)
    monkeypatch.setenv("TORCHFT_PLUS_LAUNCHED", "1")
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", first)
    expected = launch_id()
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", new_incarnation(f"{first}-gone"))
    assert launch_id() == expected
