"""Updates ``benchmarks.md`` and its appendix from the benchmarks' JSON results.

Their prose is not generated. Each benchmark has rows in the page's summary, and one block in the appendix, between
``<!-- begin NAME -->`` and ``<!-- end NAME -->``. A benchmark without results keeps what they have.
"""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benchmarks.benches import BENCHES
from benchmarks.harness import plots, report, summary
from benchmarks.harness.bench import Bench, Result

PAGE, APPENDIX, PICTURES = "benchmarks.md", summary.APPENDIX, "benchmarks"
SUMMARY = "summary"
_MISFIT = (KeyError, IndexError, TypeError, ValueError, AttributeError, ZeroDivisionError)
"""The errors that results in another version's format cause."""
_PLACE = re.compile(r"(?<![\w.:/])/(?:[\w.+-]+/)+([\w.+-]*)")


def write(folder: Path, docs: Path) -> list[str]:
    """Update or create the page and its appendix in ``docs``, and return a message for each problem.

    Results in ``folder`` replace those stored beside the page's plots.
    """
    stored = docs / PICTURES
    results, failed = _load(stored)
    new, unreadable = _load(folder)
    results |= new
    failed += unreadable
    if not results:
        return [*failed, f"{folder} has no benchmark results: run scripts/bench NAME first"]
    stored.mkdir(parents=True, exist_ok=True)
    text = (docs / PAGE).read_text(encoding="utf-8") if (docs / PAGE).exists() else _empty_page()
    appendix = (
        (docs / APPENDIX).read_text(encoding="utf-8") if (docs / APPENDIX).exists() else _empty_appendix()
    )
    for name in BENCHES:
        if name in results:
            try:
                result = _own_rows(results[name])
                text, appendix = _with_rows(text, name, result), _with_block(appendix, name, result, stored)
            except _MISFIT as error:
                failed.append(f"{name}.json has the format of another version ({error!r}): measure it again")
                continue
            if name in new and folder.resolve() != stored.resolve():
                raw = (folder / f"{name}.json").read_text(encoding="utf-8")
                (stored / f"{name}.json").write_text(without_places(raw), encoding="utf-8")
        if (path := report.failure_file(folder, name)).exists():
            failure = json.loads(path.read_text(encoding="utf-8"))
            failed.append(f"`{failure['command']}` gave no results at {failure['time']}: {failure['reason']}")
    (docs / PAGE).write_text(text, encoding="utf-8")
    (docs / APPENDIX).write_text(appendix, encoding="utf-8")
    print(docs / PAGE)
    return failed


def _load(folder: Path) -> tuple[dict[str, Result], list[str]]:
    """Return the results in ``folder`` by benchmark, and a message for each unreadable file."""
    results: dict[str, Result] = {}
    failed: list[str] = []
    for name in BENCHES:
        path = folder / f"{name}.json"
        if not path.exists():
            continue
        try:
            results[name] = {"about": {}, **json.loads(path.read_text(encoding="utf-8"))}
        except (ValueError, TypeError) as error:
            failed.append(f"{path.name} cannot be read: {error}")
    return results, failed


def _own_rows(result: Result) -> Result:
    """Drop the rows and the option of ``--before``, because the page describes one version."""
    words = shlex.split(result["about"].get("command", ""))
    if "--before" not in words or "rows" not in result:
        return result
    at = words.index("--before")
    about = result["about"] | {"command": shlex.join(words[:at] + words[at + 2 :])}
    return result | {
        "about": about,
        "rows": [row for row in result["rows"] if words[at + 1] not in row.values()],
    }


def _empty_page() -> str:
    _, header, rows = summary.table({name: one.of_page("lines", {}) or [] for name, one in BENCHES.items()})
    lines = ["# Benchmarks", "", "## Summary", "", _marked(SUMMARY, report.markdown_table(header, rows))]
    return "\n".join(lines) + "\n"


def _empty_appendix() -> str:
    return "\n".join(["# Benchmark tables", *map(_empty_section, BENCHES)]) + "\n"


def _empty_section(name: str) -> str:
    listing = BENCHES[name]
    lines = ["", f"## {name.capitalize()}", "", listing.purpose[0].upper() + listing.purpose[1:], ""]
    lines += [_marked(name, [summary.NOT_MEASURED]), "", *(f"- {note}" for note in listing.bench.NOTES)]
    return "\n".join(lines)


def _marked(name: str, lines: list[str]) -> str:
    return "\n".join([f"<!-- begin {name} -->", "", "\n".join(lines).strip(), "", f"<!-- end {name} -->"])


def _split(text: str, name: str) -> tuple[str, list[str], str]:
    """Return the text before a generated block, the block's lines, and the text after it."""
    before, _, rest = text.partition(f"<!-- begin {name} -->")
    block, _, after = rest.partition(f"<!-- end {name} -->")
    return before, block.strip().splitlines(), after


def _with_block(text: str, name: str, result: Result, pictures: Path) -> str:
    """Return the appendix with this benchmark's block replaced, and draw its plot."""
    listing = BENCHES[name]
    picture = pictures / f"{name}.png"
    drawn = plots.available() and listing.of_page("draw", result)
    block = _measured(listing.bench, result, picture.name if drawn else "")
    picture.unlink(missing_ok=True)  # Do not show an old plot beside new tables.
    if drawn:
        plots.save(drawn, picture)
    if f"<!-- begin {name} -->" not in text:
        text += _empty_section(name) + "\n"
    before, _, after = _split(text, name)
    return before + _marked(name, block) + after


def _with_rows(text: str, name: str, result: Result) -> str:
    """Return the page with this benchmark's summary rows replaced."""
    _, header, rows = summary.table({name: BENCHES[name].of_page("lines", result) or []})
    before, table, after = _split(text, SUMMARY)
    own = [at for at, line in enumerate(table) if line.endswith(f"#{name}) |")]
    table = [line for at, line in enumerate(table) if at not in own]
    at = own[0] if own else len(table)
    table[at:at] = report.markdown_table(header, rows)[2:]
    return before + _marked(SUMMARY, table) + after


def _measured(bench: Bench, result: Result, picture: str) -> list[str]:
    lines = _origin(result["about"])
    lines += [f"**Failed:** {without_places(failure)}\n" for failure in bench.failures(result)]
    lines += [f"![Plot of the results]({PICTURES}/{picture})", ""] if picture else []
    for title, header, rows in bench.tables(result):
        shown = [[without_places(cell) for cell in row] for row in rows]
        lines += [f"**{title}**", "", *report.markdown_table(header, shown), ""]
    return lines


def _origin(about: Mapping[str, Any]) -> list[str]:
    """Return the command, date, machine and versions, as far as they are known."""
    forms = {
        "time": "measured {:.10}",
        "cpu": "{}",
        "cores": "{} cores",
        "torch": "torch {}",
        "torchft": "torchft {}",
        "others_used_cores": "{} cores used by other processes",
    }
    known = ", ".join(form.format(about[key]) for key, form in forms.items() if key in about)
    command = ["```bash", about["command"], "```", ""] if "command" in about else []
    return [*command, *([f"{known[:1].upper()}{known[1:]}.", ""] if known else [])]


def without_places(text: str) -> str:
    """Return the text with each absolute path cut down to its last component."""
    return _PLACE.sub(r"\1", text)
