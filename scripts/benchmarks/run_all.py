"""``bench all``: runs each bench in turn, in its own process and with a timeout. One failure does not stop the rest."""

from __future__ import annotations

import os
import shlex
import signal
import sys
from argparse import Namespace
from pathlib import Path

from benchmarks import page
from benchmarks.benches import BENCHES
from benchmarks.harness import report, supervised, torchft_environment
from benchmarks.harness.about import command_line
from benchmarks.harness.children import ROOT

DOCS = ROOT / "docs"
QUICK_DEADLINE_MIN = 12
SAID = "scripts/bench: "
"""The prefix of a bench's failure messages."""


def main(options: Namespace) -> list[str]:
    """Run the benches. Return a message per failure.

    Raises:
        RuntimeError: torchft's environment could not be created.
        ChildFailed: processes of a bench cannot be killed, and would disturb the next.
    """
    # A shell's background job ignores SIGINT. Benches would inherit that, and be uninterruptible.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    out: Path = options.out
    out.mkdir(parents=True, exist_ok=True)
    names = options.only or [name for name, listing in BENCHES.items() if listing.by_default]
    torchft = None
    if any(BENCHES[name].torchft for name in names):  # created once, outside any timeout
        torchft = torchft_environment.torchft_python(options.torchft_python)
    failed: list[str] = []
    for number, name in enumerate(names, 1):
        print(f"{number}/{len(names)} {name}", flush=True)
        failure = run_one(name, out, torchft, quick=options.quick)
        if failure:
            failed.append(f"{name}: {failure}")
            print(f"  failed: {failure}", flush=True)
    if options.docs:
        failed += page.write(out, DOCS)
    else:
        print(f"scripts/bench report makes {DOCS.name}/{page.PAGE} of what is in --out")
    return failed


def run_one(name: str, out: Path, torchft_python: str | None, *, quick: bool) -> str:
    """Run a bench; its output goes to ``name``.log. Returns why it failed, or nothing.

    If it wrote no figures, ``name``.failed.json records that, and earlier figures are kept.
    """
    arguments = bench_arguments(name, quick=quick)
    places = ["--out", str(out.resolve())]
    env = {**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'scripts'}"}
    if torchft_python is not None:
        env[torchft_environment.VARIABLE] = torchft_python
    log, figures = out / f"{name}.log", out / f"{name}.json"
    before = _written_ns(figures)
    deadline_s = 60 * (QUICK_DEADLINE_MIN if quick else BENCHES[name].deadline_min)
    # Unbuffered, so that tables and errors are logged in order.
    command = [sys.executable, "-u", "-m", "benchmarks", *arguments, *places]
    ending = supervised.run(f"bench {name}", command, env, log, deadline_s)
    print(f"  {ending.seconds:.0f} s, exit status {ending.status}, see {log}", flush=True)
    if ending.left_behind:
        print(f"  it left {ending.left_behind} processes behind: killed", flush=True)
    if ending.status == 0:
        return ""
    reason = f"not done within {deadline_s:g} s" if ending.timed_out else reason_in(log, ending.status)
    if _written_ns(figures) == before:
        report.write_failure(out, name, command_line(arguments), reason)
    return reason


def bench_arguments(name: str, *, quick: bool) -> list[str]:
    """The ``scripts/bench`` arguments for this bench."""
    return [name, *shlex.split(BENCHES[name].quick if quick else BENCHES[name].full)]


def _written_ns(path: Path) -> int | None:
    return path.stat().st_mtime_ns if path.exists() else None


def reason_in(log: Path, status: int) -> str:
    """Why a bench failed: its own messages, or else its log's tail."""
    if status < 0:
        return f"ended by signal {-status}"
    lines = [line.strip() for line in log.read_text(encoding="utf-8", errors="replace").splitlines()]
    said = [line.removeprefix(SAID) for line in lines if line.startswith(SAID)]
    last = [line for line in lines if line][-1:]
    return "; ".join(said or last) or f"exit status {status}"
