"""``autosave`` reaches a rank as the place that a shell would name, or as "off", on every route."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.backends.base import AgentCommand
from torchft_plus.core.launch.host.rank_environment import common_environment
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.manager.settings import Settings
from torchft_plus.tools.commands import chain, running

TASK = {"SCRATCH": "/scratch", "TASK": "3", "ODD": "a$TASK", "SWITCH": "False"}


@pytest.fixture(autouse=True)
def in_own_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))


def launched(line: str, *overrides: str) -> RunFile:
    Path("run.toml").write_text(f"launch.command = ['true']\nlaunch.env.OWN = 'own'\n{line}")
    return for_launcher(RunFile.load(Path("run.toml"), overrides), TASK)


def settings(environment, **keywords) -> Settings:
    address = {"lighthouse_address": "127.0.0.1:1", "bind_host": "127.0.0.1"}
    return Settings.resolve(min_replica_size=1, environment=environment, **address, **keywords)


def of_rank(run: RunFile) -> Settings:
    return settings(common_environment(TASK, run))


def on_all_routes(key: str, text: str) -> set[str]:
    variables = TASK | {"OWN": "own"}
    routes = [
        of_rank(launched(f"fault_tolerance.{key} = '{text}'")),
        of_rank(launched("", f"--fault_tolerance.{key}={text}")),
        settings(variables | {f"TORCHFT_PLUS_{key.upper()}": text}),
        settings(variables, **{key: text}),
    ]
    return {getattr(route, key) for route in routes}


@pytest.mark.parametrize(
    ("text", "location"),
    [
        ("$SCRATCH/saves-${TASK}", "/scratch/saves-3"),
        ("$OWN/$ODD/$$TASK", "own/a$TASK/$TASK"),
        ("s3://me:pa$s@bucket/$TASK", "s3://me:pa$s@bucket/3"),
        ("$SWITCH", "off"),
        ("./false", "./false"),
    ],
)
def test_variables_are_expanded_once(text, location):
    assert on_all_routes("autosave", text) == {location}


@pytest.mark.parametrize(
    ("key", "off"),
    [("autosave", "off"), ("on_spike", "off"), ("gradient_codec", "none"), ("early_eviction", "never")],
)
def test_every_spelling_of_off(key, off):
    for word in ("false", "False", "none", "None", "OFF"):
        assert on_all_routes(key, word) == {off}
    assert getattr(of_rank(launched(f"fault_tolerance.{key} = false")), key) == off
    assert getattr(settings({}, **{key: False}), key) == off


def test_the_dashboards_can_be_turned_off():
    run = launched("lighthouse.http_bind = false", "--launch.http_bind=none")
    assert (run.lighthouse.http_bind, run.launch.http_bind) == ("off", "")


def test_an_unknown_variable_is_refused():
    with pytest.raises(ConfigError, match=r"fault_tolerance\.autosave .* SEED is not set"):
        launched("fault_tolerance.autosave = 'saves-$SEED'")


@pytest.mark.parametrize("text", ["$SCRATCH/saves-$TASK", "~/saves-$TASK", "saves-$UNSET"])
def test_a_job_keeps_the_unexpanded_folder_in_which_it_has_saved(text):
    os.makedirs(os.path.expanduser(text))
    assert {os.path.expanduser(one) for one in on_all_routes("autosave", text)} == {os.path.expanduser(text)}
    assert "exists as written" in launched("", f"--fault_tolerance.autosave={text}").warnings[0]


@pytest.mark.parametrize(("text", "advice"), [("false", "write ./false"), ("s3://bucket/$TASK", "write $$")])
def test_other_old_saves_are_not_passed_over_in_silence(text, advice):
    Path("false").mkdir()
    Path("false/job.json").touch()
    assert advice in launched("", f"--fault_tolerance.autosave={text}").warnings[0]


@pytest.mark.parametrize("word", ["false", "None", "OFF"])
def test_a_job_keeps_the_folder_whose_name_now_means_off(word):
    Path(word).mkdir()
    assert on_all_routes("autosave", word) == {"off"}
    Path(word, "job.json").touch()
    assert on_all_routes("autosave", word) == {f"./{word}"}
    assert on_all_routes("autosave", "off") == {"off"}
    assert of_rank(launched("fault_tolerance.autosave = false")).autosave == "off"


@pytest.mark.parametrize("text", ["memory://bucket/a$b", "memory://me:pa$TASK@bucket/$$a$b"])
def test_a_url_without_a_known_variable_is_used_as_written(text):
    assert on_all_routes("autosave", text) == {text}
    assert "used as written" in launched("", f"--fault_tolerance.autosave={text}").warnings[0]


@pytest.mark.parametrize("name", ["${SEED}", "${SEED:-0}", "$TASK/$SEED"])
def test_a_url_that_clearly_asks_for_an_unknown_variable_is_refused(name):
    with pytest.raises(ConfigError, match="SEED"):
        launched(f"fault_tolerance.autosave = 'memory://bucket/{name}'")


def test_an_agent_needs_none_of_the_launchers_variables(monkeypatch):
    keys = "launch.host_python = '$SCRATCH/python'\nlaunch.srun_options = ['--container-image=$SCRATCH/a']"
    run = launched(keys, "--launch.backend=slurm", "--fault_tolerance.autosave=$SCRATCH/$ODD.x")
    words = AgentCommand(run, Path("run"), "127.0.0.1:1", "", {}).words("node", shared_folder=False)
    served = []
    monkeypatch.setattr("torchft_plus.core.launch.host.main.serve", lambda run, *_: served.append(run) or 0)
    monkeypatch.setattr(running.logging, "basicConfig", lambda **_: None)
    assert main(words[3:]) == 0 and of_rank(served[0]).autosave == "/scratch/a$TASK.x"
    assert (words[0], *run.launch.cluster.srun_options) == ("/scratch/python", "--container-image=/scratch/a")


def test_a_chain_finds_the_summary_in_an_expanded_folder():
    Path("summary.json").write_text('{"first_step": 0}')
    assert chain.main("$HOME", "0") == chain.NO_PROGRESS
