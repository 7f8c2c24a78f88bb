"""Runs the examples of an earlier release, with their run files, under today's launcher and library."""

import json
import os
import sys

from support import forks
from support.releases import ALL_COMMITS, ROOT, checkout


def example_of(release, name, run_file):
    """Return the texts of the script and of its run file, without that file's faults."""
    source = checkout(ALL_COMMITS[release])
    settings = (source / "configs" / run_file).read_text().partition("[[chaos]]")[0]
    return (source / f"docs/examples/{name}.py").read_text(), settings


def run_example(release, name, run_file, folder, edits, preload):
    """Return the run's summary. ``edits`` shorten the script."""
    text, settings = example_of(release, name, run_file)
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
