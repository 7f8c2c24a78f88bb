"""Runs the examples of a release, with their run files, under today's launcher and library."""

import json
import os
import sys

from support import forks
from support.releases import ROOT


def run_example(release, name, run_file, folder, edits, preload):
    """Return the run's summary. ``edits`` shorten the script, and the run file loses its faults."""
    source = ROOT / "tests/compat/snapshots/examples" / release
    text = (source / f"{name}.py").read_text()
    settings = (source / run_file).read_text().partition("[[chaos]]")[0]
    for old, new in edits.items():
        assert old in text, old
        text = text.replace(old, new)
    (folder / "script.py").write_text(text)
    (folder / "run.toml").write_text(settings)
    command = [sys.executable, forks.LAUNCHER, "run", "run.toml", "--launch.folder", str(folder / "run")]
    command += ["--launch.command", json.dumps(["python", "script.py"])]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "CHECKPOINTS": str(folder / "saved")}
    done = forks.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=800, preload=preload
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return json.loads((folder / "run/summary.json").read_text())
