"""Judges a record of ``costs.py`` by the one budget of all tiers.

    PYTHONPATH=tests python -m support.budget check RECORD
        print the costs, and fail if the work exceeds budget.toml or a run of mission.toml has not passed
    PYTHONPATH=tests python -m support.budget update RECORD
        write the costs of a run with --long --all-variants, whole or of some paths, to costs.tsv

``costs.tsv`` has a row for each test function: the mean seconds of a variant, and the work of all its variants in all
environments. A function counts with at least that work even if a run leaves it out. So a move to ``--long`` saves nothing.
"""

import csv
import functools
import json
import os
import re
import statistics
import sys
import tomllib
from collections import defaultdict
from pathlib import Path

from work_counter import KINDS

HERE = Path(__file__).parent
TESTS = HERE.parent
TABLE = HERE / "costs.tsv"
TIMES = ("clock_s", "cpu_s")


def function_of(test):
    return re.split(r"[\[@]", test)[0].removeprefix("tests/")


@functools.cache
def read_table():
    """Return the columns of ``costs.tsv``, by test function."""
    rows = csv.DictReader(TABLE.read_text().splitlines(), delimiter="\t")
    return {row["test"]: {name: float(row.get(name, 0)) for name in (*TIMES, *KINDS)} for row in rows}


def read_mission(is_long=False):
    """Return the test for each thing that every CI run must take TorchTitan through, or else only a run with --long."""
    mission = tomllib.loads((HERE / "mission.toml").read_text())
    long = mission.pop("long")
    return long if is_long else mission


def _exists(function):
    file, _, name = function.partition("::")
    path = TESTS / file
    return path.exists() and re.search(
        rf"^( *def )?{name.partition('::')[0]}\b", path.read_text(), re.MULTILINE
    )


def _grouped(rows, key):
    groups = defaultdict(list)
    for row in rows:
        groups[key(row)].append(row)
    return groups


def by_function(rows):
    """Return the rows that ``costs.tsv`` would have for this record."""
    return {
        function: {name: statistics.mean(row[name] for row in own) for name in TIMES}
        | {kind: sum(row[kind] for row in own) for kind in KINDS}
        for function, own in _grouped(rows, lambda row: function_of(row["test"])).items()
    }


def work_of_all_tiers(rows, table):
    """Return the sum of each kind of work. A function counts with the greater of its measured and its tabled work."""
    measured = by_function(rows)
    totals = dict.fromkeys(KINDS, 0.0)
    for function in measured.keys() | table.keys():
        for kind in KINDS:
            totals[kind] += max(source[function][kind] for source in (measured, table) if function in source)
    return totals


def complaints(rows, table, limits, mission):
    """Return a sentence for each limit that is exceeded, and for each run of the mission that has not passed in CI's tier."""
    found = [
        f"All tiers together count {total:.0f} {kind}, but tests/support/budget.toml allows {limits[kind]}. Delete or merge tests."
        for kind, total in work_of_all_tiers(rows, table).items()
        if total > limits[kind]
    ]
    passed = {row["test"].partition("@")[0] for row in rows if row["passed"] and not row["is_long"]}
    return found + [
        f"{test} has not passed as a test of CI, but tests/support/mission.toml needs it for {subject}."
        for subject, test in mission.items()
        if test not in passed
    ]


def _print_profile(rows):
    columns = (*TIMES, *KINDS)
    folders = _grouped(rows, lambda row: (row["environment"], os.path.dirname(function_of(row["test"]))))
    print(*(f"{name:>8}" for name in ("tests", *columns)))
    for name, own in [*sorted(folders.items()), (["this run"], rows)]:
        sums = [len(own), *(sum(row[column] for row in own) for column in columns)]
        print(*(f"{one:8.0f}" for one in sums), "", *name)


def _current_table():
    return {function: row for function, row in read_table().items() if _exists(function)}


def check(rows):
    limits = tomllib.loads((HERE / "budget.toml").read_text())
    table = _current_table()
    _print_profile(rows)
    totals = work_of_all_tiers(rows, table)
    print("All tiers:", ", ".join(f"{totals[kind]:.0f} of {limits[kind]} {kind}" for kind in KINDS))
    if found := complaints(rows, table, limits, read_mission()):
        sys.exit("\n".join(found))


def update(rows):
    columns = (*TIMES, *KINDS)
    lines = ["\t".join([*columns, "test"])]
    for function, row in sorted((_current_table() | by_function(rows)).items()):
        if row["clock_s"] >= 1 or any(row[kind] for kind in KINDS):
            lines.append("\t".join([*(f"{row[name]:.0f}" for name in columns), function]))
    TABLE.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    commands = {"check": check, "update": update}
    if len(sys.argv) != 3 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    commands[sys.argv[1]]([json.loads(line) for line in Path(sys.argv[2]).read_text().splitlines()])
