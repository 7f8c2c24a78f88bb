"""``torchft-plus verify`` on a plain PyTorch script, as a user runs it."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support import forks
from support.launching import eventually

from torchft_plus.cli import main
from torchft_plus.core.manager.job.saves.storage import open_storage
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.process.verify_orders import VARIABLE

SCRIPT = Path(__file__).with_name("verified_script.py")
ROOT = Path(__file__).parents[4]
VERIFY = str(Path(__file__).with_name("forked_verify.py"))
e2e, long = pytest.mark.e2e, pytest.mark.long
pytestmark = [pytest.mark.timeout(900), pytest.mark.usefixtures("own_state_folder")]


@pytest.fixture(autouse=True)
def work(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))


def command(options="", flaws=""):
    words = f"verify --replicas 2 {options}".split()
    return [sys.executable, VERIFY, *words, "--", "python", str(SCRIPT), *flaws.split()]


def verify(options="", flaws=""):
    done = forks.run(command(options, flaws), capture_output=True, text=True, timeout=850)
    print(done.stdout, done.stderr[-3000:])
    return done.returncode, done.stdout


def earlier_run(folder):
    """Write files where the script does, and return a function that tells whether they are all that is there."""
    files = {folder / "ema.pt": "real", folder / "checkpoints/step-500-1/rank-0.safetensors": "real"}
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return lambda: {path: path.read_text() for path in folder.rglob("*") if path.is_file()} == files


@e2e
def test_a_safe_script_is_cut_short_and_leaves_an_earlier_run_alone(tmp_path, monkeypatch):
    is_untouched = earlier_run(tmp_path / "absolute")
    monkeypatch.setenv("OUTPUT", str(tmp_path / "absolute"))
    monkeypatch.setenv("EPOCHS", "1000")
    status, output = verify(f"--steps 75 --ignore stock --output {tmp_path / 'absolute'}")
    assert status == 0 and output.endswith("the stock job was left out on request.\n")
    assert "Safe: after 3 kills in 75 steps, 6 files with 52 tensors and 1 curve were compared" in output
    assert "in the save of step" in output and "Run 3" not in output
    assert is_untouched()


@pytest.mark.variants(long=1)
@e2e
@long
@pytest.mark.parametrize(
    ("flaw", "status", "text"),
    [("crash", 1, "the output folder is not empty"), ("unseeded", 3, "The initial weights differ")],
    ids=["crash", "unseeded"],
)
def test_the_verdict(flaw, status, text):
    found, output = verify(flaws=flaw)
    assert (found, text in output) == (status, True)
    assert os.listdir() == ["outputs"]


@pytest.mark.variants(long=1)
@e2e
@long
@pytest.mark.parametrize(
    ("options", "flaws", "status", "text"),
    [
        ("--replicas 1", "ema", 1, "such as an EMA"),
        ("--replicas 1 --in-place --output out", "", 5, "As for failures, after 1 kill in 80 steps"),
    ],
    ids=["ema", "in-place"],
)
def test_all_groups_are_killed_beside_the_real_autosave(options, flaws, status, text, tmp_path):
    is_untouched = earlier_run(tmp_path / "real")
    (tmp_path / "real" / "job.json").touch()
    found, output = verify(f"--autosave {tmp_path / 'real'} {options}", f"forgetful {flaws}")
    assert (found, text in output) == (status, True)
    assert "started again from step" not in output
    (tmp_path / "real" / "job.json").unlink()
    assert is_untouched() and os.listdir() == ["outputs"]


@pytest.mark.variants(long=1)
@e2e
@long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interruption_leaves_no_process_and_no_change(number, monkeypatch):
    is_untouched = earlier_run(Path("out"))
    monkeypatch.setenv("EPOCHS", "1000")
    cold = [sys.executable, "-m", "torchft_plus", *command("--output out/checkpoints")[2:]]
    # A shell's background job ignores SIGINT, and passes that on.
    with subprocess.Popen(["env", "--default-signal=INT", *cold]) as process:
        try:
            eventually(lambda: list(Path("outputs").glob("*/undisturbed/run/verify/first-weights")), 300)
            (events,) = Path("outputs").glob("*/undisturbed/run/events/replica_0.0.jsonl")
            pid = json.loads(events.read_text().splitlines()[0])["pid"]
            process.send_signal(number)
            assert process.wait(60) == (130 if number == signal.SIGINT else -number)
        finally:
            process.kill()
    eventually(lambda: not Path(f"/proc/{pid}/exe").exists(), 60)
    assert is_untouched()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--replicas 2 --output .", "contains the working directory"),
        ("--replicas 2 --in-place", "--in-place needs --output"),
        ("--replicas 2 --in-place --output out", "--in-place would overwrite it"),
        ("--replicas 2 --tolerance nan", "not a number from 0"),
    ],
)
def test_a_mistake_starts_nothing(options, text, capsys):
    is_untouched = earlier_run(Path("out"))
    assert main(["verify", *options.split(), "--", "python", str(SCRIPT)]) == 2
    assert text in capsys.readouterr().err
    assert os.listdir() == ["out"] and is_untouched()


def test_checkpoints_at_a_url_are_refused_under_verify(monkeypatch):
    assert open_storage("memory://bucket/run")[1] == "/bucket/run"
    monkeypatch.setenv(VARIABLE, "marks")
    with pytest.raises(SettingsError, match="verify cannot protect the checkpoints at memory://bucket/run"):
        open_storage("memory://bucket/run")
