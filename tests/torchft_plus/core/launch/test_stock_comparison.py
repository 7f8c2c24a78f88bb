"""What a launch says about its program's comparison with the stock job, from the stored results."""

import json
import os
import subprocess
from pathlib import Path

import jsonschema
import pytest

from lighthouse.history.event import Event
from lighthouse.history.programs import Programs
from lighthouse.history.report import report_of
from lighthouse.history.run import RunHistory
from lighthouse.history.summary import End
from lighthouse.history.summary_text import summary_lines
from torchft_plus.core.launch.compared.notice import ComparisonNotice
from torchft_plus.core.launch.compared.results import Finding, Results
from torchft_plus.core.launch.run_paths import for_launcher
from torchft_plus.tools.commands.run_arguments import read_run_arguments
from torchft_plus.tools.commands.verifying import COMMANDS, _parser
from torchft_plus.tools.runs.run import load_for_launch
from torchft_plus.tools.verify.verdict import Outcome

ROOT = Path(__file__).parents[4]
PORTED = ("--replicas=2", "--", "python", "train.py", "--config=args.json")
PATCHED = ("--patch-trainers", *PORTED)
CODE = {"train.py": "1", "model.py": "1", "package torch": "2.9"}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch, own_state_folder):
    folder = tmp_path / "my project"
    folder.mkdir()
    monkeypatch.chdir(folder)
    for name in ("train.py", "train.sh", "original.py", "args.json"):
        (folder / name).write_text("{}")
    return folder


def run_of(words):
    options = read_run_arguments(_parser(), words)
    return for_launcher(load_for_launch(options.file, options.overrides), os.environ)


def program(parts, version=0):
    return Event("replica_0", 0, 1.0, "program", fields={"parts": parts, "version": version})


def store(finding=Finding.SAME, words=PATCHED, reported=(CODE,)):
    programs = Programs()
    for parts in reported:
        programs.add(program(parts))
    return Results(run_of(words)).store(finding, "verify", programs)


class Launch:
    """Plays a launcher whose ranks report ``code`` and take a step."""

    def __init__(self, words=PATCHED, code=CODE):
        self.history = RunHistory()
        self.said = []
        self.notice = ComparisonNotice(run_of(words), self.history, self.emit, self.said.append)
        self.notice.tick()
        self.said_at_once = list(self.said)
        if code:
            self.history.add(program(code))
            self.history.add(Event("replica_0", 0, 2.0, "commit", fields={"step": 1}))
        self.notice.tick()
        self.known = self.notice.update()

    def emit(self, kind, **fields):
        self.history.add(Event("launcher", 0, 0.0, kind, fields=json.loads(json.dumps(fields))))


def pasted(command):
    """Return the arguments of ``verify``, as a real shell reads them."""
    script = f"""torchft-plus() {{ printf '%s\\0' "$@"; }}; {command}"""
    name, *words = subprocess.check_output(["bash", "-c", script], text=True).split("\0")[:-1]
    assert name in COMMANDS
    return words


def test_the_start_the_summary_and_the_report_give_the_command():
    launch = Launch()
    command = "torchft-plus verify --patch-trainers --launch.replicas=2 -- python train.py --config=args.json"
    lines = [launch.known.text, f"  {command}"]
    assert launch.said == launch.said_at_once == ["\n".join(lines)] and "has not been compared" in lines[0]
    summary = launch.history.summary(End(True, ""))
    assert set(lines) < set(summary_lines(summary))
    claim = "all promises kept, as far as the run can check without a comparison with the stock job"
    assert summary_lines(summary)[-1] == f"Exit status 0: {claim}."
    report = json.loads(json.dumps(report_of(launch.history)))
    jsonschema.validate(report, json.loads((ROOT / "docs/report.schema.json").read_text()))
    expected = {"state": "not_compared", "text": lines[0], "command": command}
    assert report["stock_comparison"] == summary.as_json()["stock_comparison"] == expected


@pytest.mark.parametrize(
    "words",
    [
        (*PATCHED, "it's", "$(touch x)", "a b", "", "*", "~", "--launch.replicas=9", "--", "é\nb"),
        ("--launch.env.FLAGS=--fast $X", "--launch.zygote", "--autosave", "my saves", *PATCHED),
        ("--patch-trainers", "--replicas=2", "--nproc-per-node=2", "-m", "pkg.train", "-x"),
        ("--patch-trainers", "--replicas=2", "--", "bash", "train.sh", "a;b"),
        ("--patch-trainers", "--replicas=2", "--no-python", "train.py"),
        ("--stock", "python original.py 'a b'", *PORTED),
        ("my run.toml",),
        ("my run.toml", "--launch.replicas", "3", "--training.steps=5", "--", "python", "original.py"),
    ],
)
def test_the_pasted_command_describes_the_same_run_and_its_pass_counts(words, monkeypatch):
    monkeypatch.setenv("FLAGS", "--fast $X")  # The command names the variable, and leaves out its value.
    Path("my run.toml").write_text(
        '[launch]\nreplicas = 2\npatch_trainers = true\ncommand = ["python", "train.py"]'
    )
    again = pasted(Launch(words).known.command)
    assert "--fast" not in str(again)
    ours, theirs = run_of(words), run_of(again)
    assert (ours.launch, ours.fault_tolerance, ours.training) == (
        theirs.launch,
        theirs.fault_tolerance,
        theirs.training,
    )
    store(words=again)
    assert Launch(words).known.state == "passed"


def test_a_cluster_gets_a_rehearsal_in_a_new_folder():
    known = Launch(("--launch.backend=slurm", "--launch.folder=run", "--launch.adopt=true", *PATCHED)).known
    launch = run_of(pasted(known.command)).launch
    assert launch.rehearse and launch.cluster.backend == "slurm" and "real files" in known.text
    assert not (launch.folder or launch.cluster.adopt)


def test_a_script_gets_a_command_only_once_its_stock_job_is_known():
    known = Launch(PORTED).known
    assert (known.state, known.command) == ("not_compared", "") and "--stock" in known.text
    store(words=("--stock=python original.py", *PORTED))
    assert Launch(PORTED).known.state == "passed"
    assert Launch(("--stock=python original.py -x", *PORTED)).known.state == "changed"
    edited = Launch(PORTED, CODE | {"model.py": "2"}).known
    assert run_of(pasted(edited.command)).launch.stock_command == ("python", "original.py")


def test_a_pass_is_told_only_when_the_ranks_have_reported_the_same_code(project):
    before = sorted(project.iterdir())
    assert store() == [] and sorted(project.iterdir()) == before
    launch = Launch(
        ("--autosave=saves", "--launch.folder=run", "--fault_tolerance.timeout_ms=99000", *PATCHED)
    )
    assert (launch.known.state, launch.known.command) == ("passed", "")
    assert launch.said_at_once == [] and launch.said == [launch.known.text]
    assert Launch(code={}).known.state == "unconfirmed"


@pytest.mark.parametrize(
    ("words", "code", "edited", "named"),
    [
        (PATCHED, {}, "train.py", "train.py"),
        (PATCHED, CODE, "args.json", "args.json"),
        (PATCHED, CODE | {"model.py": "2"}, "", "model.py"),
        (PATCHED, CODE | {"package torch": "3"}, "", "package torch"),
        (PORTED, CODE, "", "launch.patch_trainers"),
        (("--ranks-per-replica=2", *PATCHED), CODE, "", "launch.ranks_per_replica"),
        (("--launch.env.RATE=2", *PATCHED), CODE, "", "launch.env"),
        (("--fault_tolerance.batch=elastic", *PATCHED), CODE, "", "fault_tolerance.batching"),
        ((*PATCHED, "--lr=2"), CODE, "", "these arguments"),
    ],
)
def test_a_pass_does_not_carry_over_to_another_program(words, code, edited, named):
    store(words=("--fault_tolerance.batch=constant", *PATCHED) if "batching" in named else PATCHED)
    if edited:
        Path(edited).write_text("[]")
    launch = Launch(words, code)
    (said,) = launch.said
    assert launch.known.state in ("changed", "not_compared") and named in said and "passed" not in said


@pytest.mark.parametrize("later", [program(CODE | {"model.py": "2"}), program(CODE, version=2)])
def test_an_edit_or_update_during_the_run_takes_the_pass_from_the_summary(later):
    store()
    launch = Launch()
    launch.history.add(later)
    launch.notice.update()
    assert launch.history.summary().stock_comparison.state == "changed"


@pytest.mark.parametrize("reported", [(), (CODE, CODE | {"model.py": "2"})])
def test_a_pass_of_an_unknown_program_is_not_stored(reported):
    assert "not recorded" in store(reported=reported)[0]
    assert Launch().known.state == "not_compared"


@pytest.mark.parametrize("equals_stock", [False, True])
@pytest.mark.parametrize("outcome", Outcome)
def test_only_a_full_comparison_passes_and_only_a_failure_revokes(outcome, equals_stock):
    store(outcome.finding(equals_stock))
    assert (Launch().known.state == "passed") == (equals_stock and outcome in (0, 6, 8))
    store()
    store(outcome.finding(equals_stock))
    assert Launch().known.state == ("failed" if outcome in (1, 7) else "passed")


@pytest.mark.parametrize("damage", [b"", b"[]", b"\xff", b'{"format": 1}', b'{"format": 2}'])
def test_a_damaged_result_counts_as_none(damage, own_state_folder):
    store()
    (path,) = own_state_folder.rglob("*.json")
    path.write_bytes(damage)
    assert Launch().known.state == "not_compared"


def test_a_folder_that_cannot_be_written_fails_nothing(monkeypatch, project):
    monkeypatch.setenv("XDG_STATE_HOME", str(project / "train.py"))
    assert "cannot be stored" in store()[0]
    assert Launch().known.state == "not_compared"
