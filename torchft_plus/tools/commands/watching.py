"""``top`` and ``report``: show a run in the terminal, or write it to a file."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rich.console import Console, Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from lighthouse.calls import LighthouseUnreachable, fetch_report
from lighthouse.common import strict_paths
from lighthouse.common.command_line import GOOD, STATUSES, Parser, UsageError, seconds
from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.reservations import Concern
from lighthouse.common.security import Security
from lighthouse.history.comparison import with_baseline
from lighthouse.history.model_reservations import labels_of
from lighthouse.history.nodes import host_label
from lighthouse.history.progress import head_count
from lighthouse.history.report import SCHEMA, report_of
from lighthouse.history.training_text import goodput_line, heading_lines, training_lines
from lighthouse.history.units import duration, number, percent
from lighthouse.page.document import document
from lighthouse.tools import SECURITY, Command, PlaceParser, add_place, locate
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.events.event_folder import read_history
from torchft_plus.core.launch.lineage.search import launches_of
from torchft_plus.core.process.provenance import Provenance
from torchft_plus.core.process.shown_settings import without_credentials
from torchft_plus.tools.runs.training_report import training_report

Report = dict[str, Any]
_REPORT = """\
Print a launch's summary and verdict, then the totals and failures of its whole training, and write all that with
plots as a self-contained HTML file. The launch may be in progress, over, or without its launcher.
FOLDER is a run folder. In its place, name the run file or the checkpoint folder to get their newest launch.
A Lighthouse knows only one launch, and only what has happened since it started."""
_TONES = {"training": "green", "left": "dim"} | dict.fromkeys(
    ("restarting", "waiting for a host", "lost", "silent", "stuck", "frozen", "suspect"), "red"
)


def _report_parser() -> Parser:
    parser = PlaceParser("report", _REPORT, f"{SECURITY}\n\n{STATUSES}")
    add_place(parser)
    parser.add_argument(
        "--baseline",
        type=Path,
        metavar="FOLDER",
        help="another run's folder, such as an undisturbed run's: plot both runs, and compare their losses",
    )
    parser.add_argument(
        "--out", type=Path, help="the HTML file (default: report.html, in the run folder if there is one)"
    )
    parser.add_argument(
        "--json",
        action="store_true",
        help="print the report as JSON (docs/reference/reports.md), and write nothing",
    )
    return parser


def _read(folder: Path) -> Report:
    try:
        report = report_of(read_history(folder, with_hosts=True))
    except ConfigError as error:
        raise UsageError(str(error).removesuffix(".")) from error
    if report["began"] is None:
        raise UsageError(f"{folder} has no event logs: name a run folder, or that of TORCHFT_PLUS_EVENTS")
    return report


def _read_training(place: str) -> Report:
    """Read the launch that a run file, a checkpoint folder or a run folder stands for, and those that led to it."""
    try:
        records = launches_of(place)
        is_folder = strict_paths.is_dir(Path(place))
        report = training_report(records or [Provenance("", 0.0, place if is_folder else "")])
    except ConfigError as error:
        raise UsageError(str(error).removesuffix(".")) from error
    if not records and report["began"] is None:
        raise UsageError(
            f"{without_credentials(place)} has no event logs, and no launch of it is recorded:"
            " name a run folder, or that of TORCHFT_PLUS_EVENTS"
        )
    return report


def _fetch(address: str, job_id: str, security: Security) -> Report:
    report = fetch_report(address, job_id, security=security)
    try:
        check_format(f"the report of the Lighthouse at {address}", report.get("schema"), SCHEMA)
    except FormatError as error:
        raise UsageError(str(error)) from error
    return report


def _report(options: argparse.Namespace) -> int:
    folder = Path()
    if _is_storage(options.where):
        report = _read_training(options.where)
        logged = [launch["folder"] for launch in report["training"]["launches"] if "time" in launch]
        if logged:
            folder = Path(options.where if logged[-1] == os.path.abspath(options.where) else logged[-1])
    else:
        address, security = locate(options.where)
        report = _fetch(address, options.job_id, security)
    if options.baseline is not None:
        try:
            report = with_baseline(report, _read(options.baseline), str(options.baseline))
        except UsageError as error:
            raise UsageError(f"--baseline: {error}") from error
    if options.json:
        print(json.dumps(report))
        return GOOD
    out = options.out or folder / "report.html"
    try:
        out.write_text(document(report), encoding="utf-8")
    except OSError as error:
        raise UsageError(
            f"{out} cannot be written ({error.strerror}): choose another file with --out"
        ) from error
    lines = [*report["summary"], goodput_line("Goodput", report), *_slow(report)] if report["summary"] else []
    lines += [report["baseline"]["comparison"]] if "baseline" in report else []
    if "training" in report:
        lines = [*heading_lines(report["training"]), *lines, *training_lines(report["training"])]
    print("\n".join([*lines, f"The plots are in {out}."]))
    return GOOD


def _is_storage(where: str) -> bool:
    """Return whether ``where`` is a path or a storage's URL, and not a Lighthouse's address."""
    is_url = re.match(r"(?!https?:|file:)[\w+.-]+://", where) is not None
    return is_url or (bool(where) and strict_paths.exists(Path(where)))


def _top_parser() -> Parser:
    description = (
        "Show a run live, until it ends or you press Ctrl-C. Without a terminal, print one line per update."
    )
    parser = PlaceParser("top", description, f"{SECURITY}\n\n{STATUSES}")
    add_place(parser)
    parser.add_argument(
        "--every-s", type=seconds, help="seconds between updates (default: 1, or 5 without a terminal)"
    )
    parser.add_argument("--once", action="store_true", help="print the full table once, and exit")
    return parser


def _top(options: argparse.Namespace) -> int:
    (address, security), console = locate(options.where), Console()
    report: Report | None = _fetch(address, options.job_id, security)
    if options.once:
        console.print(_screen(report, sys.maxsize))
        return GOOD
    with Live(console=console, auto_refresh=False) as live:
        while True:
            line = f"{time.strftime('%H:%M:%S')} " + (
                "the Lighthouse does not answer" if report is None else _glance(report)
            )
            if console.is_terminal:
                live.update(
                    Text(line) if report is None else _screen(report, console.height - 8), refresh=True
                )
            else:
                console.out(line, highlight=False)
            if report is not None and report["state"] != "running":
                return GOOD
            time.sleep(options.every_s or (1 if console.is_terminal else 5))
            try:
                report = _fetch(address, options.job_id, security)
            except (LighthouseUnreachable, ValueError):
                report = None
                if options.where and strict_paths.exists(Path(options.where) / "summary.json"):
                    report = _read(Path(options.where))


def _glance(report: Report) -> str:
    state = "stopped" if report.get("stopped") else report["state"]
    parts = [
        f"{state}, step {report['training_steps']}"
        + (f" of {report['training_steps_wanted']}" if report["steps_wanted"] else ""),
        head_count(group["state"] for group in report["groups"]) if report["state"] == "running" else "",
        f"{number(report['tokens_per_s'])} tokens/s"
        if report["tokens"]
        else f"{number(report['training_steps_per_s'])} steps/s",
        f"goodput {percent(report['goodput_now'])} now, {percent(report['goodput'])} overall",
        "" if report["loss"] is None else f"loss {number(report['loss'])}",
        *_figures(report),
        "" if report["eta_s"] is None else f"{duration(report['eta_s'])} left",
        report["waiting"] and f"waiting {report['waiting']}",
    ]
    return "; ".join(filter(None, parts))


def _figures(report: Report) -> Iterator[str]:
    """Describe the trainer's figures and the last checkpoint, as far as they are known."""
    for key, label in (("validation_loss", "validation loss"), ("grad_norm", "grad norm")):
        if figure := report.get(key):
            value = "not finite" if figure["value"] is None else number(figure["value"])
            yield f"{label} {value} at step {figure['step']}"
    if checkpoint := report.get("checkpoint"):
        age = duration(max(0.0, report["time"] - checkpoint["time"]))
        yield f"checkpoint of step {checkpoint['step']}, {age} ago"


def _slow(report: Report) -> list[str]:
    return [
        f"{group['replica_id']} is slow: the others wait for it for {percent(group['slow_share'])} of each step."
        for group in report["groups"]
        if group["slow_share"]
    ]


def _screen(report: Report, rows: int) -> Group:
    groups = report["groups"]
    rows = max(1, rows)
    if len(groups) > rows:
        groups = sorted(groups, key=lambda group: group["state"] == "training" and not group["slow_share"])[
            :rows
        ]
    caption = f"{len(groups)} of {len(report['groups'])}, those in trouble first" * (
        groups is not report["groups"]
    )
    heads = (
        "group",
        "state",
        "hosts",
        "step",
        "window time" if report["steps_per_commit"] > 1 else "step time",
        "others waited",
        "restarts",
        "last failure or fetch",
    )
    table = Table(*heads, box=None, pad_edge=False, header_style="dim", caption=caption)
    for group in groups:
        fetch = group["fetch"]
        failure = group["last_failure"]
        detail = (
            "" if failure is None else f"{duration(report['time'] - failure['time'])} ago: {failure['what']}"
        )
        if fetch and fetch["size_bytes"]:
            detail = f"{percent(fetch['done_bytes'] / fetch['size_bytes'])} at {number((fetch['bytes_per_s'] or 0) / 1e6)} MB/s"
        cells = [
            ",".join(host_label(host, report.get("nodes", {}).get(host, "")) for host in group["hosts"]),
            group["training_step"],
            duration(group["own_step_s"]),
            duration(group["delay_s"]),
        ]
        state = Text(group["state"], _TONES.get(group["state"], "yellow"))
        table.add_row(
            Text(group["replica_id"]),
            state,
            *(Text(str(cell)) for cell in (*cells, group["restarts"], detail)),
        )
    heading = Text(f"{report['job_id']} {_glance(report)}".strip())
    reservations = report.get("coded_reservations", ())
    if codes := labels_of(one for one in reservations if one["concerns"] == Concern.MODEL):
        heading.append(f"; reservations about the model: {', '.join(codes)}", "bold red")
    workers = [Text(), _workers(report, rows - len(groups) - 3)] if report.get("workers") else []
    return Group(heading, Text(), table, *map(Text, _slow(report)), *workers)


def _workers(report: Report, rows: int) -> Table:
    workers = report["workers"]
    caption = ""
    if len(workers) > (rows := max(1, rows)):
        caption = f"{rows} of {len(workers)}, those in trouble first"
        workers = sorted(workers, key=lambda worker: worker["state"] in ("running", "finished"))[:rows]
    heads = ("worker", "state", "host", "restarts", "weights")
    table = Table(*heads, box=None, pad_edge=False, header_style="dim", caption=caption)
    for worker in workers:
        held = (
            f"{weights['name']} of step {weights['step']}, {duration(weights['age_s'])} old"
            for weights in worker["weights"]
        )
        cells = (*(worker[key] for key in ("name", "state", "host", "restarts")), "; ".join(held))
        table.add_row(*(Text(str(cell)) for cell in cells))
    return table


COMMANDS = {
    "top": Command("watch a run in the terminal", _top_parser, _top),
    "report": Command(
        "write a training's verdict, totals and plots as text, HTML or JSON", _report_parser, _report
    ),
}
