"""Run files as users save them: encodings, spellings, paths, keys without effect, and limits."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from lighthouse.common.security import without_security
from torchft_plus.cli import main
from torchft_plus.core.config import ConfigError, RunFile, SecurityTable, toml_file
from torchft_plus.core.config.paths import Expander
from torchft_plus.core.config.unused_keys import SET_BY_LAUNCHER
from torchft_plus.core.launch.backends.base import AgentCommand
from torchft_plus.core.launch.host.rank_environment import Place, rank_environment
from torchft_plus.core.launch.run_paths import for_host, for_launcher

TOKEN = "0123456789abcdef"


def file(tolerance="", launch="", rest="", command='["python", "w.py"]'):
    return f"[fault_tolerance]\nenable = true\n{tolerance}\n[launch]\nreplicas = 2\ncommand = {command}\n{launch}\n{rest}\n"


def chaos(kind, target="replica_1"):
    return file(rest=f'[[chaos]]\nat_event = "{kind}"\nkill = "{target}"')


def load(text, *overrides):
    Path("run.toml").write_bytes(text if isinstance(text, bytes) else text.encode())
    return RunFile.load(Path("run.toml"), overrides)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("UNSET", *os.environ.keys() - without_security(os.environ).keys()):
        monkeypatch.delenv(name, raising=False)
    Path("w.py").touch()


@pytest.fixture
def check(capsys):
    """Returns the lines on standard error."""

    def run(text, words="", status=0, command="check"):
        Path("run.toml").write_bytes(text if isinstance(text, bytes) else text.encode())
        found, written = main([command, "run.toml", *shlex.split(words)]), capsys.readouterr()
        assert found == status, written.err
        return written.err.splitlines()

    return run


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_files_with_a_byte_order_mark_load(encoding):
    text = file(launch='folder = "größe"')
    assert load(f"\ufeff{text}".replace("\n", "\r\n").encode(encoding)) == load(text)
    Path("token").write_bytes(f"\ufeff{TOKEN}\r\n".encode(encoding))
    Path("token").chmod(0o600)
    assert SecurityTable(token_file="token").resolve({}).token == TOKEN


def test_whole_numbers_and_choices_are_accepted_in_any_spelling():
    plain = file(
        'timeout_ms = 60000\nprocess_group = "nccl"\nsemi_sync_method = "diloco"',
        rest='[lighthouse]\nstore = "memory"\nhttp_bind = "off"\n[training]\nsteps = 1000\n'
        '[[chaos]]\nat_event = "commit"\nkill = "replica_1"\n[[chaos]]\nat_step = 20\nkill = "lighthouse"',
    )
    other = plain
    for old, new in [("60000", "60000.0"), ("1000", "1e3"), ("= 20", "= 2e1"), ("diloco", "DiLoCo")]:
        other = other.replace(old, new)
    for word in ("nccl", "memory", "off", "commit", "replica_1", "lighthouse"):
        other = other.replace(f'"{word}"', f'"{word.upper()}"')
    one, two = load(plain), load(other)
    for name in ("fault_tolerance", "lighthouse", "chaos", "steps"):
        assert repr(getattr(one, name)) == repr(getattr(two, name))
    run = load(file(), "--training.steps=1e3", "--launch.replicas=3.0", "--launch.zygote=FALSE")
    assert repr((run.steps, run.launch.replicas, run.launch.zygote)) == "(1000, 3, False)"


def test_numbers_in_variables_and_arguments_keep_their_spelling():
    env, command = "{ THREADS = 1, ARCH = 9.0, PYTHON = 3.10 }", '["python", "w.py", 100, 3e-4]'
    for run in (
        load(file(launch=f"env = {env}", command=command)),
        load(file(), "--launch.env", env, "--launch.command", command),
    ):
        assert run.launch.env == {"THREADS": "1", "ARCH": "9.0", "PYTHON": "3.10"}
        assert run.launch.command == ("python", "w.py", "100", "3e-4")


REFUSED = {
    "empty": ("", "is empty"),
    "comments": ("\ufeff# nothing\n\n", "is empty"),
    "fraction": (file("timeout_ms = 1500.5"), "expected a whole number"),
    "inexact": (file("digest_every = 1e30"), "expected a whole number"),
    "python-true": ("[fault_tolerance]\nenable = True\n", "(at line 2, column 10)"),
    "quotes": (file("job_id = \u201ca\u201d"), "(at line 3, column 10)"),
    "no-break": (file("job_id\u00a0= 'a'"), "(at line 3, column 7)"),
    "bare": (file(launch="folder = ~/runs"), "(at line 7, column 10)"),
    "latin-1": (file("# größe").encode("latin-1"), "line 3 is not UTF-8"),
    "cp1252": (file(launch="folder = 'Jürgen'").encode("cp1252"), "line 7 is not UTF-8"),
    "utf-16-without-a-mark": (file().encode("utf-16-le"), "not valid TOML"),
    "size": (file() + "#" * toml_file.MAX_FILE_BYTES, "larger than 1 MiB"),
    "arrays": (file(rest=f"[mine]\na = {'[' * 2000}{']' * 2000}"), "32 levels"),
    "tables": (file(rest=f"[mine]\na = {'{a=' * 2000}1{'}' * 2000}"), "32 levels"),
    "dots": (file(rest=f"[{'a.' * 2000}a]"), "32 levels"),
    "both": (file(rest=f"[mine]\na = {('{' + 'a.' * 30 + 'a=') * 30}1{'}' * 30}"), "32 levels"),
    "open-string": (file(rest='a = "' + '\\"' * 100_000), "not valid TOML"),
    "digits": (file("digest_every = " + "9" * 5000), "not valid TOML"),
    "hex-digits": (file(launch="max_restarts = 0x" + "f" * 5000), "more than 3500 digits"),
    "many-tables": (
        file(rest="".join(f"[a{n}{'.a' * 30}]\n" for n in range(3_000))),
        "125000 keys and values",
    ),
    "replicas": (chaos("commit").replace("= 2", "= 1000000000"), "the limit is 10000"),
    "ranks": (file(launch="ranks_per_replica = 1e9"), "the limit is 100000"),
    "hosts": (file(launch="ranks_per_replica = 1e5\nhosts_per_replica = 1e5"), "the limit is 100000"),
    "variable": (file(launch="env = { 'A=B' = 1 }"), "launch.env has 'A=...'"),
    "event": (chaos("fetch-started"), 'did you mean "fetch_started"?'),
    "other-log": (chaos("fetch_started", "lighthouse"), "lighthouse never logs"),
    "unset": (file(launch="folder = '$UNSET/runs'"), "UNSET is not set"),
    "unset-store": (file(rest="[lighthouse]\nstore = '${UNSET}/s'"), "lighthouse.store is"),
    "unset-token": (file(rest="[security]\ntoken_file = '$UNSET/t'"), "UNSET is not set"),
    "unset-script": (file(command='["python", "$UNSET/w.py"]'), "UNSET is not set"),
    "default": (file(launch="folder = '${UNSET:-runs}'"), "not of the form"),
    "user": (file(launch="folder = '~no-such-user/runs'"), "no home directory"),
    "flags": (file(command='["python", "-u", "-X", "dev", "nope.py"]'), "there is no nope.py"),
    "interpreter": (file(command=json.dumps([sys.executable, "nope.py"])), "there is no nope.py"),
    "shell": (file(command='["bash", "-eo", "pipefail", "nope.sh"]'), "there is no nope.sh"),
    "module": (file(command='["python", "-um", "json.nope"]'), "'json.nope', which cannot be imported"),
    "nul": (file(launch='folder = "a\\u0000b"'), "launch.folder is 'a\\x00b', but a path cannot"),
    "long-name": (file(launch=f"folder = '{'a' * 300}'"), "launch.folder is too long"),
    "long-path": (file(rest=f"[lighthouse]\nstore = '{'a/' * 2500}'"), "lighthouse.store is too long"),
    "long-key": (file("a" * 900_000 + " = 1"), "is not a known key"),
    "patterns": (
        file(rest="".join(f"[[chaos]]\nat_step = 1\nkill = 'replica_[0{n}]'\n" for n in range(201))),
        "more than 200 different patterns",
    ),
    "no-script": (file(command='["python", "-u"]'), "nothing to run"),
}


@pytest.mark.each_row_once
@pytest.mark.parametrize("command", ["check", "run"])
@pytest.mark.parametrize(("text", "part"), REFUSED.values(), ids=REFUSED)
def test_invalid_files_get_one_short_error_and_create_nothing(check, command, text, part):
    (line,) = check(text, status=2, command=command)
    assert len(line) < 4_100
    assert part in line and sorted(os.listdir()) == ["run.toml", "w.py"]


@pytest.mark.long
@pytest.mark.slow
def test_the_largest_tables_are_checked_in_linear_time():
    """A quadratic check takes minutes, and runs into the limit of every test."""
    entries = "".join(
        f"[[chaos]]\nat_step=1\nkill='{one}'\n" for n in range(10_000) for one in (f"replica_{n}", "rep*")
    )
    assert len(load(file(rest=entries), "--launch.replicas=10000").chaos) == 20_000
    pools = "".join(f"[[launch.workers]]\nname='w{n}'\ncommand=['w']\n" for n in range(10_001))
    with pytest.raises(ConfigError, match="10001 workers in all"):
        load(file(rest=pools))


def test_a_run_file_may_be_a_pipe_but_is_never_waited_for_or_read_without_end():
    os.mkfifo("unwritten")
    with pytest.raises(ConfigError, match="is empty"):
        RunFile.load(Path("unwritten"), [])
    with pytest.raises(ConfigError, match="larger than 1 MiB"):
        RunFile.load(Path("/dev/zero"), [])
    with subprocess.Popen(["sh", "-c", "sleep 0.1; echo a = 1"], stdout=subprocess.PIPE) as writer:
        assert toml_file.read_text(Path(f"/dev/fd/{writer.stdout.fileno()}")) == "a = 1\n"


def test_a_deep_override_is_refused(check):
    assert "32 levels" in check(file(), f"--launch.command {'[' * 2000}", status=2)[0]


@pytest.mark.parametrize(
    "command",
    [
        ["python", "-uW", "ignore", "w.py", "nope.py"],
        ["python", "-m", "json.tool"],
        ["python", "-m", "w"],
        ["python", "-c", "pass"],
        ["sh", "-ec", "$UNSET/nope"],
        ["env", "A=1", "python", "w.py"],
    ],
    ids=" ".join,
)
def test_programs_that_exist_pass_without_a_warning(check, command):
    assert check(file(command=json.dumps(command))) == []


@pytest.mark.parametrize("kind", ["evaluated", "epoch_started", "eval_end", "restart", "committed_batch"])
def test_an_event_that_the_script_may_emit_is_a_warning(check, kind):
    (line,) = check(chaos(kind))
    assert "warning" in line and kind in line


@pytest.mark.parametrize("kind", ["comit", "committ", "cmomit", "commot", "FetchStarted", "in sync"])
def test_a_misspelt_event_is_refused(check, kind):
    assert "did you mean" in check(chaos(kind), status=2)[0]


@pytest.mark.parametrize(
    ("text", "words", "parts"),
    [
        (file("weighting = 'tokens'"), "", "fault_tolerance.weighting"),
        (file("replica_id = 1"), "", "fault_tolerance.replica_id"),
        (file(launch="module = 'w'"), "", "launch.module"),
        (file(launch="zygote = false\npreload = ['json']"), "", "launch.preload"),
        (file(), "--launch.host_start_s 5", "launch.host_start_s"),
        (file(), "--launch.env.RANK 5", "launch.env.RANK"),
        (file(), "--launch.env.TORCHFT_PLUS_TIMEOUT_MS 5000", "sets fault_tolerance.timeout_ms"),
        (file(command='["python", "w.py", "--out=$UNSET/x"]'), "", "launch.command UNSET"),
        (file(command='["env", "A=1", "python", "nope.py"]'), "", "launch.command nope.py"),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_one_warning_names_the_key(check, text, words, parts):
    (line,) = check(text, words)
    assert all(part in line for part in ["warning", *parts.split()])


def test_the_launcher_does_set_the_variables_that_the_warning_names():
    run = load(file(), *(f"--launch.env.{name}=mine" for name in SET_BY_LAUNCHER))
    place = Place(
        replica_index=0,
        slot=0,
        incarnation="a",
        master_port=1,
        lighthouse_address="a:1",
        events_folder=Path(),
    )
    assert "mine" not in rank_environment({}, run, place, 0).values()


def test_paths_are_expanded_once_and_other_text_is_not():
    environment = {"HOME": "/home/me", "DATA": "/d$x", "PYTHONPATH": "/lib"}
    command = ["~/bin/python", "$DATA/w.py", "--out=~/o", "$CODE/a", "$DATA", "costs $DATA/2", "a~/b"]
    written = load(
        file(
            "lighthouse = 'file:~/address'",
            "folder = '~/runs/${DATA}_$$HOME/$(id)'\n"
            "env = { CODE = '~/code', PYTHONPATH = '~/a:$PYTHONPATH', PROMPT = '$HOME' }",
            command=json.dumps(command),
        )
    )
    run = for_launcher(written, environment)
    assert run.launch.folder == "/home/me/runs//d$x_$HOME/$(id)"
    assert run.fault_tolerance.lighthouse == "file:/home/me/address"
    assert run.launch.env == {"CODE": "/home/me/code", "PYTHONPATH": "/home/me/a:/lib", "PROMPT": "$HOME"}
    expanded = ("/home/me/bin/python", "/d$x/w.py", "--out=/home/me/o", "/home/me/code/a", *command[4:])
    assert run.launch.command == expanded and not run.warnings
    words = AgentCommand(run, Path(run.launch.folder), "a:1", "a:1", {}).words("host", shared_folder=False)
    assert Expander({}).path(words[words.index("--folder") + 1], "--folder") == str(Path(run.launch.folder))
    with pytest.raises(ConfigError, match="DATA is empty"):
        for_launcher(written, environment | {"DATA": ""})


@pytest.mark.parametrize(
    ("existing", "path", "expected"),
    [
        ("~/out", "~/out", "~/out"),
        ("~/out", "~/token", "/home/me/token"),
        ("a$HOME/out", "a$HOME/out", "a$HOME/out"),
        ("a$UNSET", "a$UNSET/new/run", "a$UNSET/new/run"),
    ],
)
def test_a_path_that_exists_as_written_keeps_its_meaning(existing, path, expected):
    Path(existing).mkdir(parents=True)
    paths = Expander({"HOME": "/home/me"})
    assert (paths.path(path, "key"), len(paths.warnings)) == (expected, path == expected)


def test_a_variable_that_differs_by_rank_is_left_to_the_program():
    run = for_host(load(file(command='["python", "w.py", "--log=/logs/$RANK"]')), {"RANK": "0"})
    assert run.launch.command[-1] == "--log=/logs/$RANK"


def test_an_option_c_of_the_script_may_be_a_path():
    run = for_host(load(file(command='["python", "w.py", "-c", "~/a.yaml"]')), {"HOME": "/home/me"})
    assert run.launch.command[-1] == "/home/me/a.yaml"


def test_a_process_needs_only_the_variables_of_the_paths_that_it_uses():
    run = load(file(launch="folder = '$UNSET/runs'", rest="[security]\ntoken_file = '$UNSET/token'"))
    assert for_host(run, {}).security.resolve({"TORCHFT_PLUS_TOKEN": TOKEN}).token == TOKEN


@pytest.mark.e2e
def test_run_prints_warnings_and_writes_where_the_paths_point(check, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("RUN", "first")
    launch = "folder = '~/$RUN'\nzygote = false\nhost_start_s = 5\nmax_restarts = 0"
    text = file(launch=launch, rest="[lighthouse]\nstore = '~/store.sqlite'")
    (line,) = check(text, status=1, command="run")  # The script takes no step.
    assert "launch.host_start_s" in line
    assert (tmp_path / "home/first/summary.json").exists() and (tmp_path / "home/store.sqlite").exists()
    assert not Path("~").exists()
