"""The values of ``launch.env`` reach the ranks under every backend, and show in no output and on no command line."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from support import own_processes
from support.launching import DEADLINE_S, ROOT, eventually

from torchft_plus.cli import main
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.front_ends import STARTUP_FOLDER
from torchft_plus.core.config.secret_arguments import VARIABLE
from torchft_plus.core.launch.backends.base import AgentCommand
from torchft_plus.core.launch.host.rank_environment import rank_command
from torchft_plus.tools.commands.run_arguments import read_run_arguments
from torchft_plus.tools.commands.running import COMMANDS
from torchft_plus.tools.verify import stock_job

MARK = "pl4nted"
VALUES = {
    "IN_FILE": f"{MARK}-file",
    "TYPED": f"{MARK} 'with' \"quotes\", $(signs) and \N{SNOWMAN}",
    "JOINED": f"--{MARK}=",
    "EXPORTED": f"{MARK}\nexported",
    "LIKE_A_PATH": f"/{MARK}/$NOT_SET",
}
FLAGS = [
    *("--launch.env.TYPED", VALUES["TYPED"], f"--launch.env.JOINED={VALUES['JOINED']}"),
    *("--launch.env.EXPORTED", "--launch.env.LIKE_A_PATH", VALUES["LIKE_A_PATH"]),
]
RUN_FILE = f"""\
[fault_tolerance]
enable = true
[launch]
replicas = 1
module = "failing"
env = {{ IN_FILE = "{VALUES["IN_FILE"]}" }}
"""
FAILING = """\
import json, os, pathlib, time
pathlib.Path("partial").write_text(json.dumps(dict(os.environ)))
os.replace("partial", "seen")
while not os.path.exists("release"):
    time.sleep(0.02)
raise RuntimeError("the rank fails")
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EXPORTED", VALUES["EXPORTED"])
    Path("run.toml").write_text(RUN_FILE)
    Path("failing.py").write_text(FAILING)


@pytest.fixture
def printed(capsys):
    def call(command, *options):
        assert main([command, "run.toml", *FLAGS, *options]) == 0
        written = capsys.readouterr()
        assert MARK not in written.err
        return written.out

    return call


def variables_of(words, variable, command="run"):
    """Return ``launch.env`` as a process reads it that has this command line, and this value of the variable."""
    os.environ[VARIABLE] = variable
    options = read_run_arguments(COMMANDS[command].parser(), words)
    assert VARIABLE not in os.environ
    return RunFile.load(options.file, options.overrides).launch.env


def is_private(path):
    return not Path(path).stat().st_mode & 0o077


@pytest.mark.parametrize("options", [[], ["--two-jobs"]])
def test_a_batch_script_reads_a_private_file(printed, options):
    script = printed("slurm", *options)
    assert MARK not in script
    assert all(map(is_private, Path().glob(".torchft_plus/secrets/*.json")))
    settings = script.partition("job=$SLURM_JOB_ID")[0]
    show = f'printenv {VARIABLE}; printf "%s\\n" "${{run[@]}}"'
    variable, *words = subprocess.check_output(["bash", "-c", settings + show], text=True).splitlines()
    assert variables_of(words, variable) == VALUES


def test_manifests_have_them_only_in_a_secret(printed):
    objects = list(yaml.safe_load_all(printed("kubernetes", "--image=train", "--name=demo")))
    (secret,) = (one for one in objects if MARK in json.dumps(one))
    assert secret["kind"] == "Secret"
    Path("mounted.toml").write_text(secret["stringData"]["run.toml"])
    specs = {one["kind"]: one.get("spec") for one in objects}
    for job in (specs["Job"], specs["JobSet"]["replicatedJobs"][0]["template"]["spec"]):
        pod = job["template"]["spec"]
        assert {"name": "run", "secret": {"secretName": secret["metadata"]["name"]}} in pod["volumes"]
        (container,) = pod["containers"]
        (source,) = (one["valueFrom"]["secretKeyRef"] for one in container["env"] if one["name"] == VARIABLE)
        assert source["name"] == secret["metadata"]["name"]
        command, _, *words = container["args"]
        assert variables_of(["mounted.toml", *words], secret["stringData"][source["key"]], command) == VALUES
    assert VARIABLE not in json.dumps(specs["Deployment"])


def test_the_values_for_helm_name_a_private_file(printed):
    text = printed("kubernetes", "--image=train", "--values")
    assert MARK not in text and not yaml.safe_load(text)["runFile"]
    file = shlex.split(text.splitlines()[0].partition(": ")[2])[-1]
    private = yaml.safe_load(Path(file).read_text())
    assert is_private(file) and private["runFile"] == RUN_FILE
    assert variables_of(["run.toml"], json.dumps(private["secretArguments"])) == VALUES


def test_a_task_for_skypilot_takes_them_as_a_secret(printed):
    text = printed("skypilot")
    _, *tasks = yaml.safe_load_all(text)
    assert MARK not in text and tasks
    assert all(task["secrets"] == {"TORCHFT_PLUS_TOKEN": None, VARIABLE: None} for task in tasks)
    step = text.splitlines()[1].removeprefix("#")
    variable = subprocess.check_output(
        ["bash", "-c", f'sky() {{ printenv "${{@: -1}}"; }}; {step}'], text=True
    )
    assert variables_of(["run.toml"], variable) == VALUES


def test_an_agent_gets_them_and_those_of_workers_in_its_environment():
    """The ssh, SLURM and Monarch backends all start this command with these variables."""
    workers = f'--launch.workers=[{{name = "judge", command = ["true"], env = {{KEY = "{MARK}"}}}}]'
    options = read_run_arguments(COMMANDS["run"].parser(), ["run.toml", *FLAGS, workers])
    run = RunFile.load(options.file, options.overrides)
    command = AgentCommand(run, Path("run"), "127.0.0.1:1", "", {})
    words = command.words("node", shared_folder=False)
    assert MARK not in str([words, rank_command(run)])
    variable = command.host_environment()[VARIABLE]
    assert variables_of(words[words.index("agent") + 1 :], variable, "agent") == VALUES
    assert workers in json.loads(variable)["arguments"]


def test_the_stock_job_of_verify_gets_its_path_without_a_command_line(monkeypatch):
    Path("show.py").write_text(
        "import os\nprint(os.environ['PYTHONPATH'], os.environ['TORCHFT_PLUS_STOCK_JOB'])"
    )
    run = RunFile.load(Path("run.toml"), ["--launch.module=show", f"--launch.env.PYTHONPATH=/{MARK}"])
    commands = []

    def without_torchrun(command, popen=subprocess.Popen, **options):
        commands.append(command)
        assert options["env"]["PYTHONPATH"] == f"/{MARK}", "torchrun itself is not patched"
        return popen(command[command.index("--nproc-per-node=1") + 1 :], **options)

    monkeypatch.setattr(subprocess, "Popen", without_torchrun)
    stock_job.run_torchrun(run, {}, Path("log"), DEADLINE_S)
    assert Path("log").read_text() == f"{STARTUP_FOLDER}:/{MARK} 1\n"
    assert MARK not in str(commands)


@pytest.mark.parametrize(
    ("flag", "sentence"),
    [
        (f"--launch.env=KEY={MARK}", "launch.env is a string, expected a table"),
        (
            f'--launch.env={{KEY = "{MARK}", OTHER = true}}',
            "launch.env is a table with a value of another type",
        ),
        (f'--launch.env={{KEY = "{MARK}\\u0000"}}', "launch.env has 'KEY'"),
        (f'--launch.env={{"KEY={MARK}" = ""}}', "launch.env has 'KEY=...'"),
        (f'--launch.workers={{env = {{KEY = "{MARK}"}}}}', "launch.workers is a table, expected a list"),
        (f'--launch.workers=[{{env = ["{MARK}"]}}]', r"launch.workers\[0\].env is a list"),
        (f"--launch.env.A/B={MARK}", "is not understood"),
        ("--launch.env.NOT_SET", "the variable NOT_SET is not set: export it"),
    ],
)
def test_an_error_names_the_key_but_not_the_value(capsys, flag, sentence):
    assert main(["check", "run.toml", flag]) == 2
    error = capsys.readouterr().err
    assert re.search(sentence, error) and MARK not in error


@pytest.mark.parametrize("text", [MARK, f'["{MARK}"]', f'{{"KEY": "{MARK}"}}', '["--launch.replicas=3"]'])
def test_the_variable_takes_only_overrides_of_variables(capsys, monkeypatch, text):
    monkeypatch.setenv(VARIABLE, text)
    assert main(["check", "run.toml"]) == 2
    error = capsys.readouterr().err
    assert f"{VARIABLE} is not a JSON list" in error and MARK not in error


def files_with_a_secret(folder):
    found = []
    for path in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError, IsADirectoryError):
            found += [path] * (MARK.encode() in path.read_bytes())
    return found


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["local", "ssh"])
def test_a_run_that_fails_shows_them_only_to_its_ranks(capsys, backend):
    folder = Path("run")
    if backend == "ssh":
        Path("ssh").write_text('for word; do :; done\nexec sh -c "$word"\n')
        options = [
            "--launch.backend=ssh",
            '--launch.hosts=["127.0.0.1"]',
            '--launch.ssh_command=["sh", "ssh"]',
        ]
        options += ["--launch.bind=127.0.0.1:0", "--lighthouse.bind=127.0.0.1:0"]
    else:
        options = ["--launch.copy_code", "--launch.env.PYTHONPATH="]
    options += ["--launch.folder=run", "--launch.zygote=false", "--max-restarts=1"]
    with open("console", "w") as console:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "torchft_plus", "run", "run.toml", *FLAGS, *options],
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            stdout=console,
            stderr=console,
        )
    try:
        eventually(lambda: os.path.exists("seen") or launcher.poll() is not None)
        commands = own_processes.command_lines(launcher.pid)
        assert all(map(is_private, files_with_a_secret(folder)))
    finally:
        Path("release").touch()
        status = launcher.wait(DEADLINE_S)
    output = Path("console").read_text()
    assert status == 1 and "the rank fails" in output, output
    seen = json.loads(Path("seen").read_text())
    assert seen.items() >= VALUES.items() and VARIABLE not in seen
    assert any("-m failing" in command for command in commands)
    assert any(" agent " in command for command in commands) == (backend == "ssh")
    main(["report", "run"])
    report = capsys.readouterr().out
    assert "replica_0" in report
    assert [text for text in (*commands, output, report) if MARK in text] == []
    # A version keeps what it needs to start again.
    kept = files_with_a_secret(folder)
    assert all(is_private(path) and path.is_relative_to(folder / "versions") for path in kept), kept
