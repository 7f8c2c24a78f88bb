"""``launcher.json``, ``versions/`` and the program's fingerprint, in a run that a release left during an update."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from stored_adoption import FOLDER, VERSIONS, adopt, next_launcher
from stored_state import unpack
from support.releases import stored_since
from test_stored_launcher import leaves

from torchft_plus import SettingsError
from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.updates import versions
from torchft_plus.core.manager.start import fixed_settings, same_program
from torchft_plus.core.process import loaded_program, version
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.state import StateRegistry
from torchft_plus.tools.commands import updating

FIXTURES = Path(__file__).with_name("fixtures")


@pytest.fixture(autouse=True, params=stored_since("0.3.0"))
def expected(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return unpack(FIXTURES / request.param / "adoption.tar.xz", tmp_path)


def set_format(path, number):
    """Replace the file's format version, or remove it if ``number`` is None."""
    values = json.loads(path.read_text())
    del values["format"]
    path.write_text(json.dumps(values | ({"format": number} if number else {})))


@pytest.mark.parametrize("has_formats", [True, False])
def test_the_next_launcher_knows_all_that_the_release_did(expected, has_formats):
    for path in () if has_formats else VERSIONS.rglob("*.json"):
        set_format(path, None)
    assert expected["rollout"]["stage"] == "rolling"
    for name in ("version 1", "version 2"):
        if expected[name]["preload"] == ["torchft_plus.torchft_api.manager"]:  # That module has moved.
            expected[name]["preload"] = ["torchft_plus.preload"]
    then, now = leaves(expected), leaves(adopt())
    assert {name: now.get(name, "missing") for name in then} == then


def test_a_version_with_keys_that_are_gone_opens_and_can_be_updated():
    text = Path("run.toml").read_text().replace("enable = true", 'enable = true\nbatch = "constant"')
    chaos = '[[chaos]]\nat_event = "{}"\nkill = "replica_1"\n'
    Path("run.toml").write_text(text + chaos.format("in_sync"))
    old = text.replace("[launch]", "catch_up_max_steps = 5\nprocess_group_timeout_ms = 9\n[launch]")
    (VERSIONS / "2/run.toml").write_text(old + chaos.format("level"))
    program = json.loads((path := VERSIONS / "2/program.json").read_text())
    program["arguments"] += ["--launch.warm-spares=1", "--fault_tolerance.on_death", "short"]
    path.write_text(json.dumps(program))
    run = versions.described_by(VERSIONS, 2)
    assert (run.fault_tolerance.batching.on_death, run.chaos[0].at_event) == ("skip", "in_sync")
    assert updating._add_version(VERSIONS.resolve(), 2, []) == 4
    Path("run.toml").write_text(old)
    with pytest.raises(ConfigError, match="catch_up_max_steps"):
        RunFile.load(Path("run.toml"))


def test_an_update_is_made_from_the_stored_version():
    assert updating._add_version(VERSIONS.resolve(), 2, []) == 4
    made = json.loads((VERSIONS / "4/program.json").read_text())
    assert (made["format"], made["command"][-1]) == (versions.FORMAT, "verbose")


@pytest.mark.parametrize(
    "name", ["launcher.json", "versions/state.json", "versions/2/program.json", "versions/2/status.json"]
)
def test_a_newer_file_is_refused_by_name(name):
    set_format(FOLDER / name, 99)
    with pytest.raises(ConfigError, match=f"{name} has format version 99"):
        adopt()


def test_update_refuses_a_newer_run_with_status_2(capsys):
    (FOLDER / updating.ADDRESS_FILE).touch()
    set_format(VERSIONS / "state.json", 99)
    assert main(["update", str(FOLDER)]) == 2
    assert "state.json has format version 99" in capsys.readouterr().err


def test_a_newer_request_gives_one_warning_and_does_not_end_the_launcher(caplog):
    set_format(VERSIONS / "request.json", 99)
    updater = next_launcher()._updater
    for _ in range(2):
        updater._take_request()
    assert caplog.text.count("request.json has format version 99") == 1
    assert (VERSIONS / "request.json").exists()


@pytest.mark.parametrize("number", [1, None, 99])
def test_an_update_is_compared_with_the_stored_settings(monkeypatch, number):
    monkeypatch.setenv(version.FOLDER_VARIABLE, str(VERSIONS))
    monkeypatch.setattr(fixed_settings, "_NAMED", 100)  # torch and the protocol may differ too.
    state, ready = StateRegistry(), pb.RankReady()
    state.register_optimizer("optimizer", torch.optim.SGD(torch.nn.Linear(4, 4).parameters(), 0.5))
    stored = json.loads((path := VERSIONS / "settings.0.json").read_text())
    # A setting whose name has changed would no longer be compared.
    assert stored.keys() - {"format"} <= fixed_settings.settings_of(state, ready).keys()
    set_format(path, number)
    message = (
        "settings.0.json has format version 99" if number == 99 else r"lr of the optimizer \(0.01 to 0.5\)"
    )
    with pytest.raises(SettingsError, match=message):
        fixed_settings.check(SimpleNamespace(version=2, group_rank=0), state, ready)


@pytest.mark.parametrize("is_strict", [True, False])
def test_a_script_is_compared_with_the_stored_fingerprint(monkeypatch, is_strict):
    def objections():
        monkeypatch.setattr(loaded_program, "_parts", {})
        monkeypatch.setattr(loaded_program, "_numbers", {})
        loaded_program._note_source("__main__", script)
        return stored.admit(loaded_program._parts, is_strict)

    script, stored = (
        Path("train.py").resolve(),
        same_program.StoredPrograms(FOLDER / "events", 1, "replica_0"),
    )
    assert (FOLDER / "events/program.1.json").exists()
    assert objections() == []
    script.write_text("changed")
    assert objections() == ["train.py"]
