"""Each documented variable and flag arrives in each front end and tool, in the documented order.

tests/integrations/test_framework_variables.py has the frameworks.
"""

import os
import re
from pathlib import Path

import pytest
import torch
from support.documented_settings import (
    KEYS,
    OF_LOADER,
    OF_MANAGER,
    PAGE,
    TOGETHER,
    VALUES,
    as_toml,
    in_force,
    variables,
)
from torch.utils.data import DataLoader

import torchft_plus as ft
from lighthouse import cli as lighthouse_cli
from lighthouse.common.addresses import BIND_VARIABLE
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.config.batch import resolve_batch
from torchft_plus.core.config.run_file import TABLES
from torchft_plus.core.config.tables import keys_of
from torchft_plus.core.config.variables import OF_LIGHTHOUSE, OF_TRAINING
from torchft_plus.core.launch.host import run_settings
from torchft_plus.core.launch.host.rank_environment import Place, rank_command, rank_environment
from torchft_plus.core.launch.own_lighthouse.lighthouse_process import quorum_arguments
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.settings import Settings
from torchft_plus.scripting.torchft_api.process_group.choice import ChosenGroup
from torchft_plus.titan import manager_setup
from torchft_plus.titan.config import read
from torchft_plus.tools.commands import watching
from torchft_plus.tools.runs.run import load_for_launch

FILE = Path("run.toml")
ADDRESS = "127.0.0.1:1"
SCRIPT = 'command = ["python", "train.py"]'
BY_HAND = ["--launch.backend=agents"]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").touch()


def write(keys="", launch=""):
    FILE.write_text(f"[fault_tolerance]\nenable = true\n{keys}\n[launch]\nreplicas = 3\n{launch}\n")


def export(monkeypatch, environment):
    for name, text in environment.items():
        monkeypatch.setenv(name, text)


def started(run, base):
    """Return the environment of the second group's rank."""
    return rank_environment(base, run, Place(1, 0, "a", 1, ADDRESS, Path()), 0)


def titan_rank(arguments, environment):
    config = read(arguments, {"TORCHFT_LIGHTHOUSE": ADDRESS} | environment)
    table = config.fault_tolerance
    return in_force(manager_setup.settings_of(config), table.batching, table.process_group)


def script_rank(environment):
    settings = Settings.resolve(min_replica_size=1, environment=environment)
    backend = environment.get("TORCHFT_PLUS_PROCESS_GROUP") or "auto"
    return in_force(settings, resolve_batch({}, environment, "constant"), backend)


def titan_under_torchrun(flags):
    return titan_rank(["--job.config_file", str(FILE), *flags], dict(os.environ))


def titan_under_the_launcher(flags):
    run = load_for_launch(FILE, flags)
    return titan_rank(rank_command(run)[3:], started(run, os.environ))


def script_under_the_launcher(flags):
    return script_rank(started(load_for_launch(FILE, flags), os.environ))


def script_on_another_host(flags):
    """An agent, an adopting launcher and a rendered job get the run's arguments, but not the user's environment."""
    return script_rank(started(RunFile.load(FILE, load_for_launch(FILE, flags).arguments), {}))


def of_own_agent(flags):
    """Return the command and environment of a rank whose agent the user has started, on a host with other variables."""
    launchers = for_launcher(load_for_launch(FILE, [*BY_HAND, *flags]), {})
    host = variables([key for key in KEYS if key != "state_interfaces"])
    first = RunFile.load(FILE, [*BY_HAND, *flags])
    run = run_settings.resolved(first, run_settings.to_send(launchers), host)
    return rank_command(first), started(run, run_settings.without_settings(host))


def titan_of_own_agent(flags):
    command, environment = of_own_agent(flags)
    return titan_rank(command[3:], environment)


def script_of_own_agent(flags):
    return script_rank(of_own_agent(flags)[1])


FRONT_ENDS = {
    titan_of_own_agent: "",
    script_of_own_agent: SCRIPT,
    titan_under_torchrun: "",
    titan_under_the_launcher: "",
    script_under_the_launcher: SCRIPT,
    script_on_another_host: SCRIPT,
}


def test_the_manual_lists_the_variable_of_each_key():
    assert sorted(KEYS) == sorted(OF_TRAINING) == sorted(VALUES)
    assert OF_LIGHTHOUSE.keys() == keys_of(TABLES["lighthouse"]).keys()


@pytest.mark.parametrize("rank", FRONT_ENDS, ids=lambda rank: rank.__name__)
@pytest.mark.parametrize("keys", TOGETHER, ids=["most", "exact", "batch"])
def test_the_flag_overrides_the_variable_and_that_the_file(keys, rank):
    def seen(*, file=None, variable=None, launch_env=None, flag=None):
        """Each source that is not None sets all keys to their first (0) or second (1) values."""
        lines = [f"{key} = {as_toml(key, file)}" for key in keys if file is not None]
        env = {} if launch_env is None else variables(keys, launch_env)
        write(
            "\n".join(lines), "\n".join([FRONT_ENDS[rank], *(f'env.{name} = "{env[name]}"' for name in env)])
        )
        with pytest.MonkeyPatch.context() as patch:
            export(patch, {} if variable is None else variables(keys, variable))
            found = rank(
                [f"--fault_tolerance.{key}={as_toml(key, flag)}" for key in keys if flag is not None]
            )
        return {key: found[key] for key in keys}

    if (
        rank is titan_of_own_agent
    ):  # An agent checks its file before it connects, and TorchTitan refuses a folder.
        keys = [key for key in keys if key != "autosave"]
    assert [key for key, default in seen().items() if default == VALUES[key][0]] == []
    for high, low in ((0, 1), (1, 0)):
        if high and not FRONT_ENDS[rank]:
            keys = [key for key in keys if key != "autosave"]  # TorchTitan refuses a folder.
        expected = {key: VALUES[key][high] for key in keys}
        assert seen(file=high) == expected
        assert seen(variable=high) == expected
        assert seen(file=low, variable=high) == expected
        assert seen(file=low, variable=low, flag=high) == expected
        if rank is not titan_under_torchrun:
            assert seen(file=low, variable=low, launch_env=high) == expected
            assert seen(launch_env=low, flag=high) == expected


@pytest.mark.parametrize("rank", FRONT_ENDS, ids=lambda rank: rank.__name__)
def test_a_flag_empties_a_list_that_a_variable_has_filled(rank, monkeypatch):
    write(launch=FRONT_ENDS[rank])
    export(monkeypatch, variables(["accept_differences"]))
    assert rank(["--fault_tolerance.accept_differences=[]"])["accept_differences"] == ()


@pytest.mark.parametrize("source", ["variable", "argument"])
@pytest.mark.parametrize("keys", TOGETHER, ids=["most", "exact", "batch"])
def test_a_script_trains_with_its_arguments_or_else_the_variables(keys, source, monkeypatch):
    export(monkeypatch, variables(keys, source == "argument") | {"NUM_REPLICA_GROUPS": "1"})
    given = {key: VALUES[key][0] for key in keys if source == "argument"}
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        export(monkeypatch, {"TORCHFT_LIGHTHOUSE": lighthouse.address(), "REPLICA_ID": "replica_0"})
        pg = ft.ProcessGroupGloo() if "process_group" in given else None
        manager = ft.Manager(pg, handle_sigterm=False, **{k: v for k, v in given.items() if k in OF_MANAGER})
        try:
            model = torch.nn.Linear(2, 1)
            model, optimizer, loader = ft.prepare(
                manager,
                model,
                torch.optim.SGD(model.parameters(), lr=0.1),
                DataLoader(torch.randn(8, 2), 2),
                **{key: value for key, value in given.items() if key in OF_LOADER},
            )
            for step in loader.steps(1):
                for inputs in step:
                    model(inputs).sum().backward()
                optimizer.step()
            job = job_of(manager)
            seen = in_force(job.settings, loader._options, job.parts.get(ChosenGroup)._name)
        finally:
            manager.shutdown()
    assert {key: seen[key] for key in keys} == {key: VALUES[key][0] for key in keys}


def test_titan_asks_for_the_state_of_its_own_job(monkeypatch):
    write()
    monkeypatch.setattr(loading, "peers_hold_state", lambda address, job_id, *_: (address, job_id))
    config = read(["--job.config_file", str(FILE)], {"TORCHFT_LIGHTHOUSE": ADDRESS} | variables(["job_id"]))
    assert manager_setup.peers_hold_state(config) == (ADDRESS, "17")


def test_the_launcher_names_the_group_and_its_lighthouse_whatever_the_flags_say():
    write()
    flags = ["--fault_tolerance.replica_id=2", "--fault_tolerance.lighthouse=127.0.0.1:2"]
    run = load_for_launch(FILE, flags)
    config = read(rank_command(run)[3:], started(run, {}))
    assert (config.replica_name, config.lighthouse) == ("replica_1", ADDRESS)
    config = read(rank_command(run)[3:], {"REPLICA_ID": "1", "TORCHFT_LIGHTHOUSE": ADDRESS})
    assert (config.replica_name, config.lighthouse) == ("replica_2", "127.0.0.1:2")


def test_the_launchers_defaults_do_not_override_a_file_that_its_command_reads():
    Path("own.toml").write_text("[fault_tolerance]\nenable = true\ngroup_size = 3\ntimeout_ms = 70000")
    write(launch=SCRIPT)
    environment = started(load_for_launch(FILE, []), {})
    assert titan_rank(["--job.config_file", "own.toml"], environment)["timeout_ms"] == 70_000


def test_the_launcher_and_its_lighthouse_follow_the_variables(monkeypatch):
    write(launch=f"{SCRIPT}\nstop_grace_s = 3\n[lighthouse]\njoin_timeout_ms = 5\nbind = '127.0.0.1:5'")
    numbers = {"MIN_REPLICAS": "2", "JOIN_TIMEOUT_MS": "7000", "RESTART_TIMEOUT_MS": "8000"}
    places = {"BIND": "127.0.0.1:6", "STORE": "shared.sqlite"}
    export(monkeypatch, {f"TORCHFT_LIGHTHOUSE_{name}": text for name, text in (numbers | places).items()})
    export(monkeypatch, variables(["timeout_ms", "outage_limit_ms"]) | {"TORCHFT_PLUS_STOP_GRACE_MS": "4500"})
    run = RunFile.load(FILE, load_for_launch(FILE, ["--lighthouse.restart_timeout_ms=9000"]).arguments)
    assert set(quorum_arguments(run)) >= {
        *("--min-replicas=2", "--join-timeout-ms=7000", "--restart-timeout-ms=9000"),
        *("--timeout-ms=70000", "--outage-limit-ms=800000"),
    }
    assert (run.lighthouse.bind, run.lighthouse.store) == ("127.0.0.1:6", "")
    assert started(run, {})["TORCHFT_PLUS_STOP_GRACE_MS"] == "4500"


def test_the_launcher_uses_a_running_lighthouse_only_if_its_file_names_one(monkeypatch):
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", ADDRESS)
    write("lighthouse = '127.0.0.1:2'", SCRIPT)
    assert load_for_launch(FILE, []).fault_tolerance.lighthouse == ADDRESS
    write(launch=SCRIPT)
    run = load_for_launch(FILE, [])
    assert run.fault_tolerance.lighthouse == ""
    assert "TORCHFT_LIGHTHOUSE has no effect" in run.warnings[0]


RENDERING = ["slurm", "skypilot", "kubernetes --image i"]


@pytest.mark.parametrize("command", ["check", *RENDERING])
@pytest.mark.parametrize("keys", TOGETHER, ids=["most", "exact", "batch"])
def test_a_tool_names_the_variables_and_a_rendered_job_keeps_them(keys, command, monkeypatch, capsys):
    write(launch=SCRIPT)
    export(monkeypatch, variables(keys))
    assert main([*command.split(), str(FILE)]) == 0
    output = capsys.readouterr()
    assert sorted(re.findall(r"TORCHFT_PLUS_\w+=\S+ sets fault_tolerance\.(\w+)", output.err)) == sorted(keys)
    if command in RENDERING:
        assert set(re.findall(r"--fault_tolerance\.(\w+)", output.out)) >= set(keys)


@pytest.mark.parametrize("command", ["run", "check", "chaos", "verify", "simulate", *RENDERING])
def test_a_tool_names_the_variable_that_is_wrong_or_conflicts(command, monkeypatch, capsys):
    write("gradient_codec = 'bf16'", SCRIPT)
    for text, sentence in (
        ("maybe", "TORCHFT_PLUS_EXACT_SUMS: exact_sums is 'maybe'"),
        ("true", "TORCHFT_PLUS_EXACT_SUMS sets fault_tolerance.exact_sums"),
    ):
        monkeypatch.setenv("TORCHFT_PLUS_EXACT_SUMS", text)
        assert main([*command.split(), str(FILE)]) == 2
        assert sentence in capsys.readouterr().err


@pytest.mark.parametrize(
    "command", ["status", "top", "report", "dashboard", "stacks", "save", "stop", "scale 2", "mark-dead a"]
)
def test_a_command_addresses_the_job_of_the_variable_unless_it_has_a_flag_or_a_folder(command, monkeypatch):
    export(monkeypatch, variables(["job_id"]))
    name, *operands = command.split()
    parser = (lighthouse_cli.COMMANDS | watching.COMMANDS)[name].parser()
    places = ([], [ADDRESS], [ADDRESS, "--job-id=given"], [str(Path.cwd())])
    assert [parser.read([*place, *operands]).job_id for place in places] == ["17", "17", "given", ""]


@pytest.mark.parametrize("backend", ["slurm", "agents", "kubernetes"])
def test_an_agent_takes_only_the_interfaces_from_its_host(backend, monkeypatch):
    write("job_id = 'a'\nstate_interfaces = ['eth0']\nlighthouse = '127.0.0.1:2'", SCRIPT)
    flags = [f"--launch.backend={backend}"]
    sent = run_settings.to_send(load_for_launch(FILE, flags))
    export(monkeypatch, variables(["job_id", "timeout_ms", "state_interfaces"]) | {BIND_VARIABLE: "lo"})
    seen = {}

    def serve(run, folder, host, launcher, environment):
        run = run_settings.resolved(run, sent, environment)
        seen.update(started(run, run_settings.without_settings(environment)))
        return 0

    monkeypatch.setattr("torchft_plus.core.launch.host.main.serve", serve)
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    assert main(["agent", str(FILE), *flags, "--host=host-0-0", f"--launcher={ADDRESS}", "--folder=f"]) == 0
    rank = script_rank(seen)
    assert (rank["job_id"], rank["timeout_ms"]) == ("a", 60_000)
    assert (rank["state_interfaces"], seen[BIND_VARIABLE]) == (VALUES["state_interfaces"][0], "lo")


def test_an_agent_whose_override_contradicts_the_launcher_is_refused():
    write(launch=SCRIPT)
    sent = run_settings.to_send(load_for_launch(FILE, BY_HAND))
    with pytest.raises(ConfigError, match=r"fault_tolerance\.job_id differs from the launcher's"):
        run_settings.resolved(RunFile.load(FILE, [*BY_HAND, "--fault_tolerance.job_id=b"]), sent, {})


def test_an_agent_adds_the_password_that_the_launcher_does_not_send(monkeypatch):
    write(launch=SCRIPT)
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", url := "sftp://me:hunter2@store/saves")
    sent = run_settings.to_send(load_for_launch(FILE, BY_HAND))
    assert "hunter2" not in repr(sent)
    for own, expected in ((url, url), ("sftp://me:other@elsewhere/saves", "sftp://me@store/saves")):
        run = run_settings.resolved(RunFile.load(FILE, BY_HAND), sent, {"TORCHFT_PLUS_AUTOSAVE": own})
        assert run.fault_tolerance.autosave == expected


def test_a_password_in_a_variable_arrives_without_a_command_line_or_a_message(monkeypatch):
    write(launch=SCRIPT)
    monkeypatch.setenv("TORCHFT_PLUS_AUTOSAVE", url := "sftp://me:hunter2@store/saves")
    run = load_for_launch(FILE, [])
    assert "hunter2" not in repr([run.trainer_arguments, run.warnings])
    assert script_rank(started(for_launcher(RunFile.load(FILE, run.arguments), {}), {}))["autosave"] == url


@pytest.mark.parametrize("section", TABLES)
def test_each_key_of_our_tables_has_a_flag(section):
    write(launch=SCRIPT)
    for key, spec in keys_of(TABLES[section]).items():
        assert f"`{key}`" in PAGE
        flag = f"--{section}.{key.replace('_', '-')}"
        if spec.type is bool:
            with pytest.raises(ConfigError, match=rf"{section}\.{key} is 7"):
                RunFile.load(FILE, [flag, "7"])
        else:
            with pytest.raises(ConfigError, match=rf"--{section}\.{key} needs a value"):
                RunFile.load(FILE, [flag])


def test_a_flag_replaces_the_faults():
    write(launch=f"{SCRIPT}\n[[chaos]]\nat_step = 2\nkill = 'replica_1'")
    assert RunFile.load(FILE, ["--chaos=[]"]).chaos == ()
    (entry,) = RunFile.load(FILE, ["--chaos", "[{at_step = 5, kill = 'replica_2'}]"]).chaos
    assert (entry.at_step, entry.target) == (5, "replica_2")
