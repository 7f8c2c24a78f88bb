"""Formats the field ``training`` of a report as text. Its length has a limit, whatever the training's. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lighthouse.history.causes import grouped
from lighthouse.history.charts import USEFUL
from lighthouse.history.training import BETWEEN, goodput_of
from lighthouse.history.units import count_of, duration, first_few, number, percent, time_of_day

Entry = Mapping[str, Any]
_ROWS = 10
_LIST_ROWS = 20
_FAILURE_ROWS = 20
"""The causes share this many lines for single failures."""
_MESSAGE_CHARACTERS = 600


def goodput_line(label: str, report: Entry) -> str:
    """Return the goodput of a launch or a training, and what the rest of its time went to."""
    lost = [f"{cause} {duration(s)}" for cause, s in report["account_s"].items() if cause != USEFUL]
    return f"{label}: {percent(report['goodput'])}." + (f" The rest: {', '.join(lost)}." if lost else "")


def heading_lines(training: Entry) -> list[str]:
    """Return a line that says which of several launches the summary describes."""
    launches = training["launches"]
    logged = [(index, one["folder"]) for index, one in enumerate(launches, 1) if "time" in one]
    return [
        f"Launch {index} of {len(launches)}, in {folder}:"
        for index, folder in logged[-1:]
        if len(launches) > 1
    ]


def training_lines(training: Entry) -> list[str]:
    """Return the lines that follow a launch's summary. For a single launch, they do not repeat its totals."""
    launches = training["launches"]
    sections = [
        _totals(training) if len(launches) > 1 else [],
        _launches(launches) if len(launches) > 1 else [],
        _causes(training),
        _hosts(training),
        _exclusions(training["exclude"]),
        _section("Data", [f"{_when(one)}: {_short(one['text'])}" for one in training["data"]]),
        _section("Changed settings", _changes(launches)),
        _section("Missing from this report", missing_lines(training["missing"])),
    ]
    return [line for section in sections if section for line in ("", *section)]


def missing_lines(missing: Sequence[Entry]) -> list[str]:
    """Return one line for each text, with the launches that it concerns."""
    lines: list[str] = []
    for text, alike in reversed(grouped(missing, lambda one: one["text"]).items()):
        numbers = first_few([one["launch"] for one in alike])
        lines.append(f"{'Launch' if len(alike) == 1 else 'Each of launches'} {numbers} {text}.")
    return lines


def _totals(training: Entry) -> list[str]:
    length = duration(training["time"] - training["began"])
    running_s = {cause: s for cause, s in training["account_s"].items() if cause != BETWEEN}
    failures_cost = sum(cause["gpu_hours"] for cause in training["causes"])
    return [
        f"The whole training: {len(training['launches'])} launches in {length} since {time_of_day(training['began'])}.",
        f"It has reached step {training['steps']}. Of {count_of(training['steps_committed'], 'committed step')},"
        f" {training['steps_lost']} were lost and {training['steps_rolled_back']} rolled back.",
        goodput_line("Goodput of the training", training),
        f"Goodput without the time between launches: {percent(goodput_of(running_s))}.",
        f"GPU hours: {number(training['gpu_hours'])}, of which {number(training['lost_gpu_hours'])} were not useful."
        f" The failures cost {number(failures_cost)} GPU hours.",
    ]


def _launches(launches: Sequence[Entry]) -> list[str]:
    rows = [("launch", "began", "length", "groups", "steps", "discarded", "failures", "goodput", "end")]
    for index, launch in list(enumerate(launches, 1))[-_ROWS:]:
        head = (str(index), time_of_day(launch["began"]))
        if "time" not in launch:
            rows.append((*head, "-", "-", "-", "-", "-", "-", launch["state"]))
            continue
        is_early_end = launch["state"] == "ended"
        rows.append(
            (
                *head,
                duration(launch["time"] - launch["began"]),
                str(launch["groups"]),
                "none" if launch["steps"] is None else f"{launch['first_step']} to {launch['steps']}",
                str(launch["steps_lost"] + launch["steps_rolled_back"]),
                str(launch["failure_count"]),
                percent(launch["goodput"]),
                f"status {launch['exit_code']}: {_short(launch['reason'], 60)}"
                if is_early_end
                else launch["state"],
            )
        )
    return [f"The last {_ROWS} launches:" if len(launches) > _ROWS else "Launches:", *_table(rows)]


def _causes(training: Entry) -> list[str]:
    causes = training["causes"]
    if not causes:
        return []
    failures = grouped(training["failures"], lambda one: str(one["cause"]))
    each = _FAILURE_ROWS // min(len(causes), _ROWS)
    lines = ["Failures by cause, the costliest first (on CPUs, each rank counts as a GPU):"]
    for index, cause in enumerate(causes[:_ROWS]):
        lines.append(
            f"  {cause['count']} x {_short(cause['what'])}: {_cost(cause)}; hosts: {first_few(cause['hosts'])}"
        )
        lines += [f"    last message: {_short(cause['message'])}"] if cause["message"] else []
        if cause["count"] > each:
            lines.append(
                f"    {cause['count'] - each} earlier, the first at {time_of_day(cause['first_time'])}"
            )
        for one in failures[str(index)][-each:]:
            host = f" on {one['host']}" if one["host"] else ""
            lines.append(
                f"    {_when(one)}, after step {one['step']}: {one['replica_id']}{host}, {_cost(one)}"
            )
    return [*lines, *_rest(causes, "cause")]


def _hosts(training: Entry) -> list[str]:
    rows = [("host", "failures", "GPU hours", "last failure", "most frequent cause")]
    for host in training["hosts"][:_ROWS]:
        cause = training["causes"][host["cause"]]
        text = _short(": ".join(filter(None, (cause["what"], cause["message"]))), 80)
        rows.append(
            (
                host["host"],
                str(host["count"]),
                number(host["gpu_hours"]),
                time_of_day(host["last_time"]),
                text,
            )
        )
    return (
        ["Failures by host:", *_table(rows), *_rest(training["hosts"], "host")] if training["hosts"] else []
    )


def _exclusions(exclude: Entry) -> list[str]:
    if not (hosts := exclude["hosts"]):
        return []
    lines = [
        f"  {one['host']}: {_short(one['reason'])}, last at {time_of_day(one['time'])}"
        for one in hosts[:_ROWS]
    ]
    lines += [f"  and {len(hosts) - _ROWS} more"] if len(hosts) > _ROWS else []
    return ["Hosts to exclude:", *lines, *exclude["advice"]]


def _changes(launches: Sequence[Entry]) -> list[str]:
    """Return each change. If there are too many, return the last of each key, so that no key crowds out the others."""
    changes = [(index, change) for index, one in enumerate(launches, 1) for change in one["changes"]]
    if len(changes) <= _LIST_ROWS:
        return [f"launch {index}: {_short(change)}" for index, change in changes]
    lines: list[str] = []
    by_key = grouped(changes, lambda one: one[1].partition(": ")[0])
    for *earlier, (index, change) in sorted(by_key.values(), key=lambda alike: alike[-1][0]):
        more = f" (and {count_of(len(earlier), 'earlier change')})" if earlier else ""
        lines.append(f"launch {index}: {_short(change)}{more}")
    return lines


def _section(title: str, lines: Sequence[str]) -> list[str]:
    if not lines:
        return []
    if len(lines) > _LIST_ROWS:
        title += f" (the last {_LIST_ROWS} of {len(lines)}; the HTML and the JSON have all)"
    return [f"{title}:", *(f"  {line}" for line in lines[-_LIST_ROWS:])]


def _rest(groups: Sequence[Entry], noun: str) -> list[str]:
    if not (rest := groups[_ROWS:]):
        return []
    failures = count_of(sum(one["count"] for one in rest), "failure")
    hours = number(sum(one["gpu_hours"] for one in rest))
    return [f"  {count_of(len(rest), f'further {noun}')}: {failures}, {hours} GPU hours"]


def _table(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return [f"  {'  '.join(map(str.ljust, row, widths))}".rstrip() for row in rows]


def _when(entry: Entry) -> str:
    return f"{time_of_day(entry['time'])}, launch {entry['launch']}"


def _cost(entry: Entry) -> str:
    return f"{duration(entry['cost_s'])}, {number(entry['gpu_hours'])} GPU hours"


def _short(text: str, most: int = _MESSAGE_CHARACTERS) -> str:
    line = " ".join(text.split())
    return line if len(line) <= most else f"{line[: most - 3]}..."
