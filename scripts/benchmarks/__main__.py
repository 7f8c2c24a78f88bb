"""Benchmark this repository against plain torch and torchft, in one run.

torchft runs in a separate environment: .venv-torchft, which is created on demand, or the one that --torchft-python or
$TORCHFT_PYTHON names.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from argparse import ArgumentParser, Namespace
from pathlib import Path

from benchmarks import page, run_all
from benchmarks.benches import BENCHES
from benchmarks.harness import report, torchft_environment
from benchmarks.harness.about import About
from benchmarks.harness.bench import option
from benchmarks.harness.children import ROOT, ChildFailed

SYSTEMS = ("torchft_plus", "torchft")


def parse(arguments: list[str]) -> Namespace:
    """Command line."""
    parser = ArgumentParser(prog="scripts/bench", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)

    def command(name: str, text: str, torchft: bool) -> ArgumentParser:
        part = commands.add_parser(name, help=text, description=text)
        part.add_argument("--out", type=Path, default=ROOT / "outputs", help="folder for JSON and Markdown")
        part.set_defaults(systems=[])
        if torchft:
            part.add_argument(
                "--torchft-python", help="the Python interpreter of an environment with torchft 0.2.0"
            )
        return part

    for name, listing in BENCHES.items():
        part = command(name, listing.purpose, listing.torchft)
        if listing.torchft:
            option(part, "--systems", list(SYSTEMS), "systems to measure")
            option(part, "--seed", 0, "seed for the order of blocks, and for the targets and times of kills")
        listing.bench.add_options(part)
    part = command(
        "all", "run all benchmarks in turn, which takes about two hours on two idle cores.", torchft=True
    )
    absent = ", ".join(name for name, listing in BENCHES.items() if not listing.by_default)
    part.add_argument("--only", nargs="+", choices=BENCHES, help=f"default: all but {absent}")
    part.add_argument(
        "--quick", action="store_true", help="only check that every benchmark runs; writes to quick/ in --out"
    )
    part.add_argument("--docs", action="store_true", help="update docs/benchmarks.md afterwards")
    part = command(
        "report", "update docs/benchmarks.md, its plots and its stored results from --out.", torchft=False
    )
    part.add_argument("--docs", type=Path, default=run_all.DOCS, help="folder of the page (default: docs)")
    options = parser.parse_args(arguments)
    if options.command == "all" and options.quick:
        if options.docs:
            parser.error("all: --quick produces no figures for docs/: leave out --docs")
        options.out /= "quick"
    return options


def main(arguments: list[str]) -> int:
    """Measure, print and write."""
    options = parse(arguments)
    try:
        if options.command == "all":
            return _tell(run_all.main(options))
        if options.command == "report":
            return _tell(page.write(options.out, options.docs))
        return _measure(options, arguments)
    except (ChildFailed, RuntimeError) as error:
        return _tell([str(error)])


def _tell(failures: list[str]) -> int:
    """Print what went wrong. Returns the exit status."""
    for failure in failures:
        print(f"{run_all.SAID}{failure}", file=sys.stderr)
    return 1 if failures else 0


def _measure(options: Namespace, arguments: list[str]) -> int:
    bench = BENCHES[options.command].bench
    options.scratch = tempfile.mkdtemp(prefix=f"bench-{options.command}-")
    torchft = None
    if "torchft" in options.systems:
        torchft = options.torchft_python = torchft_environment.torchft_python(options.torchft_python)
    about = About(arguments, getattr(options, "seed", None), torchft)
    result = bench.measure(options)
    tables = bench.tables(result)
    report.print_tables(tables)
    for path in report.write(options.out, options.command, about.finished(), result, tables, bench.NOTES):
        print(path)
    failures = bench.failures(result)
    if not failures:  # Keep the logs of a failed run.
        shutil.rmtree(options.scratch, ignore_errors=True)
    return _tell(failures)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
