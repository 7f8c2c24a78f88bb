"""Which changes to a group's command change which of its traits."""

import sys

import pytest

from lighthouse.core.run_traits import COMMAND, OPTIMIZER, RATE, SEED, differences, signs_of_another_run
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.start.identity import describe
from torchft_plus.core.process.launch_id import launch_id, new_incarnation


@pytest.mark.parametrize(
    ("one", "other", "expected"),
    [
        ("--fault_tolerance.replica_id 0", "--fault_tolerance.replica_id=1", []),
        ("", "--fault_tolerance.group_size=3", []),
        ("--out a", "--out=a", []),
        ("--out a", "--out b", [COMMAND]),
        ("", "--debug.seed 7", [SEED]),
        ("optim.lr=0.1", "optim.lr=0.2", [RATE, OPTIMIZER]),
    ],
)
def test_flags(monkeypatch, one, other, expected):
    settings = Settings.resolve(min_replica_size=1, lighthouse_address="127.0.0.1:1", environment={})

    def traits(flags):
        monkeypatch.setattr(sys, "argv", ["train.py", *flags.split()])
        return describe(settings, [], 2, windowed=False).traits

    assert differences(traits(one), [traits(other)]) == expected


@pytest.mark.parametrize(
    ("windowed", "flags", "is_refused"),
    [(True, "--lr 0.2", False), (True, "--lr 0.2 --out b", True), (False, "--lr 0.2", True)],
)
def test_only_a_group_with_an_inner_optimizer_may_have_its_own_rate(monkeypatch, windowed, flags, is_refused):
    settings = Settings.resolve(min_replica_size=1, lighthouse_address="127.0.0.1:1", environment={})

    def traits(flags):
        monkeypatch.setattr(sys, "argv", ["train.py", *flags.split()])
        return describe(settings, [], 3, windowed).traits

    assert bool(signs_of_another_run(traits(flags), [traits("--lr 0.1")] * 2)) == is_refused


@pytest.mark.parametrize(
    ("flags", "is_same"),
    [("", True), ("--seed 3 --replica-id 1", True), ("--lr 0.2", False), ("--out b", False)],
)
def test_the_command_outlasts_an_edit_of_its_files(monkeypatch, tmp_path, flags, is_same):
    settings = Settings.resolve(min_replica_size=1, lighthouse_address="127.0.0.1:1", environment={})

    def identity(text, flags):
        (tmp_path / "job.toml").write_text(text)
        monkeypatch.setattr(sys, "argv", ["train.py", str(tmp_path / "job.toml"), *flags.split()])
        return describe(settings, [], 2, windowed=False)

    before = identity("lr = 0.1\nsteps = 10", "")
    after = identity("lr = 0.5\nsteps = 20", flags)
    assert signs_of_another_run(after.traits, [before.traits])
    assert (after.command == before.command) == is_same


def test_a_launch_keeps_its_id_after_a_group_was_given_up(monkeypatch):
    first = new_incarnation(None)
    monkeypatch.setenv("TORCHFT_PLUS_LAUNCHED", "1")
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", first)
    expected = launch_id()
    monkeypatch.setenv("TORCHFT_PLUS_INCARNATION", new_incarnation(f"{first}-gone"))
    assert launch_id() == expected
