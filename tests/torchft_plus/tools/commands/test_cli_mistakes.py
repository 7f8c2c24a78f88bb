"""Every command answers a wrong input with a one-line error and its exit status, and starts nothing.

Checks of torchtitan's part of a run file are in tests/torchft_plus/titan/test_titan_check.py.
"""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from lighthouse.common.messages import Process
from lighthouse.common.security import without_security
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.cli import _commands, main

GOOD = '[fault_tolerance]\nenable = true\n[launch]\nreplicas = 2\ncommand = ["python", "-c", "pass"]\n'
WITH_FILE = [
    "run",
    "check",
    "verify",
    "chaos",
    "slurm",
    "kubernetes --image image",
    "skypilot",
    "agent --host host-0-0 --launcher 127.0.0.1:1 --folder out",
]
WITH_ADDRESS = [
    "status",
    "dashboard",
    "top",
    "report",
    "drain replica_0",
    "mark-dead replica_0",
    "scale 2",
    "save",
    "stop",
]
Refusal = Callable[..., str]


@pytest.fixture
def refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Refusal:
    """Run a command line beside a run.toml, and return its error message."""
    monkeypatch.chdir(tmp_path)
    for name in {"TORCHFT_LIGHTHOUSE", *os.environ.keys() - without_security(os.environ).keys()}:
        monkeypatch.delenv(name, raising=False)

    def run(line: str, text: str = GOOD, status: int = 2) -> str:
        Path("run.toml").write_text(text)
        ended, written = main(shlex.split(line)), capsys.readouterr()
        assert (ended, written.out) == (status, ""), written.err
        assert written.err.startswith("torchft-plus: ") and written.err.endswith((".\n", "?\n"))
        assert written.err.count("\n") == 1 and "?." not in written.err
        assert os.listdir() == ["run.toml"]
        return written.err

    return run


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.mark.each_row_once
@pytest.mark.parametrize(
    ("text", "words", "sentence"),
    [
        (GOOD + "replica = 2\n", "", "did you mean launch.replicas?"),
        (GOOD.replace("[launch]", "[lanch]"), "", "did you mean [launch]?"),
        (GOOD + "[lighthose]\n", "", "did you mean [lighthouse]?"),
        (GOOD + "[", "", "is not valid TOML"),
        (GOOD, "--lanch.replicas 3", "did you mean --launch.replicas?"),
        (GOOD, "--launch.replica 3", "did you mean launch.replicas?"),
        (GOOD, "--launch.replicas none", "launch.replicas is 'none'"),
        (GOOD, "--launch.replicas -1", "launch.replicas is -1"),
        (GOOD, "--launch.deadline_s nan", "must be a finite number"),
        (GOOD, "--launch.stop-grace-s inf", "must be a finite number"),
        (GOOD, "--lighthouse.bind 127.0.0.1:70000", "port from 0 to 65535"),
        (GOOD, "--fault_tolerance.lighthouse host:70000", "port from 1 to 65535"),
        (GOOD, "--fault_tolerance.job_id 'a b'", "job_id is 'a b'"),
        (GOOD, "--fault_tolerance.timeout_ms 3000000000", "more than 7 days"),
        (GOOD, "--groups", "'--groups' is not understood"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
@pytest.mark.parametrize("command", WITH_FILE, ids=lambda command: command.split()[0])
def test_an_invalid_run_file_is_refused(
    command: str, text: str, words: str, sentence: str, refusal: Refusal
) -> None:
    assert sentence in refusal(f"{command} run.toml {words}", text)


@pytest.mark.parametrize("command", WITH_FILE)
def test_a_missing_run_file_is_refused(command: str, refusal: Refusal) -> None:
    assert "none.toml cannot be read" in refusal(f"{command} none.toml")
    assert "required: FILE" in refusal(command)


@pytest.mark.each_row_once
@pytest.mark.parametrize(
    ("text", "words", "sentence"),
    [
        (GOOD, """--launch.command '["python", "none.py"]'""", "there is no none.py"),
        (GOOD, """--launch.command '["no-such-program"]'""", "no-such-program cannot be run"),
        (GOOD.partition("command")[0], "--launch.module none", "cannot be imported"),
        (GOOD.partition("command")[0] + "[trainin]\nsteps = 3\n", "", "trainin"),  # torchtitan's part
    ],
    ids=["script", "program", "module", "table"],
)
@pytest.mark.parametrize("command", ["run", "check", "chaos"])
def test_a_requirement_that_this_machine_lacks_is_named(
    command: str, text: str, words: str, sentence: str, refusal: Refusal
) -> None:
    assert sentence in refusal(f"{command} run.toml {words}", text)


@pytest.mark.parametrize("command", [one for one in WITH_FILE if one != "check"])
def test_a_file_without_launch_starts_nothing(command: str, refusal: Refusal) -> None:
    assert "has no [launch] table" in refusal(f"{command} run.toml", GOOD.partition("[launch]")[0])


@pytest.mark.parametrize(
    ("line", "sentence"),
    [
        ("chek run.toml", "'chek' is not a command; did you mean check?"),
        ("--verison", "did you mean --version?"),
        ("run.toml", "did you mean run FILE?"),
        ("xyz", "'xyz' is not a command; see torchft-plus --help"),
        ("lighthouse staus", "did you mean status?"),
        ("check run.toml --jsno", "did you mean --json?"),
        ("status --jobid a", "did you mean --job-id?"),
        ("status --job a", "'--job' is not understood"),
        ("lighthouse --min_replica 2", "did you mean --min-replicas?"),
        ("lighthouse --bind 127.0.0.1:70000", "is not a valid address"),
        ("lighthouse --bind 127.0.0.1:0 --http-bind 127.0.0.1:70000", "is not a valid address"),
        ("lighthouse --timeout-ms nan", "not a whole number"),
        ("lighthouse --timeout-ms 3000000000", "more than 7 days"),
        ("status --watch nan", "not a number of seconds"),
        ("top --every-s inf", "not a number of seconds"),
        ("chaos run.toml --for-s nan", "not a number of seconds"),
        ("chaos run.toml --kinds kil_rank", "did you mean kill_rank?"),
        ("slurm run.toml --minutes inf", "not a whole number"),
        ("skypilot run.toml --port 70000", "65535"),
        ("agent run.toml --host host-0-0 --folder out --launcher host:70000", "65535"),
        ("mark-dead", "required: replica_id"),
        ("mark-dead 'a b' --job-id job", "'a b' is not a valid name"),
        ("scale 0", "use stop to end the run"),
        ("scale two", "not a whole number"),
        ("drain 'a b'", "'a b' is not a valid name"),
        ("completion tcsh", "invalid choice"),
    ],
)
def test_an_invalid_argument_is_refused(line: str, sentence: str, refusal: Refusal) -> None:
    assert sentence in refusal(line)


@pytest.mark.parametrize("command", _commands())
def test_an_unknown_flag_points_to_the_help(command: str, refusal: Refusal) -> None:
    assert f"see torchft-plus {command} --help" in refusal(f"{command} --xyz")


@pytest.mark.parametrize("command", WITH_ADDRESS)
def test_an_invalid_address_or_job_id_is_refused(command: str, refusal: Refusal) -> None:
    assert "is not a valid address" in refusal(f"{command} --address host:70000")
    assert "neither a run folder nor an address" in refusal(f"{command} --address nowhere")
    assert "'a b' is not a valid name" in refusal(f"{command} --job-id 'a b'")


@pytest.mark.parametrize("command", WITH_ADDRESS)
def test_a_closed_port_and_an_unknown_host_get_different_errors(
    command: str, closed_port: int, refusal: Refusal
) -> None:
    said = refusal(f"{command} --address 127.0.0.1:{closed_port}", status=1)
    assert f"nothing listens on port {closed_port}" in said
    assert "the host name 'no.invalid' cannot be resolved" in refusal(
        f"{command} --address no.invalid:1", status=1
    )


@pytest.mark.parametrize("command", WITH_ADDRESS)
@pytest.mark.parametrize("place", ["run", "./run", "my run", "elsewhere/run", "host:1", "a:1,b:2"])
def test_the_folder_or_address_needs_no_flag(
    command: str, place: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in ("run/events", "my run/events", "replica_0", "2"):
        Path(folder).mkdir(parents=True)
    name, *operands = command.split()
    read = _commands()[name].parser().read
    expected = read([*operands, "--address", place, "--job-id", "run"])
    assert expected.where == place
    assert read([place, *operands, "--job-id", "run"]) == expected
    assert read(["--job-id", "run", *operands, place]) == expected
    assert read(operands).where == ""


@pytest.mark.parametrize("command", WITH_ADDRESS)
def test_a_run_folder_selects_its_own_job(
    command: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHFT_PLUS_JOB_ID", "other")
    (tmp_path / "lighthouse.job").write_text("mine\n")
    name, *operands = command.split()
    assert _commands()[name].parser().read([str(tmp_path), *operands]).job_id == "mine"


@pytest.mark.parametrize("incarnation", [[], ["f00d"]])
def test_mark_dead_names_the_process(incarnation: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    reported = []
    monkeypatch.setattr("lighthouse.tools.report_exit", lambda *call, **_: reported.append(call[1:]))
    with LighthouseServer() as server:
        assert main(["mark-dead", "a", *incarnation, "--job-id", "job", "--address", server.address()]) == 0
    assert reported == [("job", Process("a", "".join(incarnation)))]


def test_mark_dead_needs_a_job(refusal: Refusal, capsys: pytest.CaptureFixture[str]) -> None:
    with LighthouseServer() as server:
        assert "select one with --job-id" in refusal(f"mark-dead replica_0 --address {server.address()}")
        assert main(["mark-dead", "replica_0", "--job-id", "job", "--address", server.address()]) == 0
    assert "no such process is known" in capsys.readouterr().out
