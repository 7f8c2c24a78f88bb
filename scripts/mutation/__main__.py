"""Mutates the files of a target and prints the mutants that its tests do not notice.

Exits with 1 if a survivor is not listed with a reason, or if a listed one is gone. See docs/contributing.md.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
import tomllib
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from mutation.mutants import Mutant, mutants_of
from mutation.trials import Trials, with_tests

TABLES = Path("tests/mutation")
CACHE = Path("build/mutation")


def _expand(patterns: list[str]) -> list[str]:
    return [one for it in patterns for one in (sorted(map(str, Path().glob(it))) if "*" in it else [it])]


def _accepted(target: str) -> set[str]:
    """Returns the names in the target's list that an indented reason follows, alone or as a group."""
    path = TABLES / "survivors" / f"{target}.txt"
    groups = re.findall(r"((?:^\S.*\n)+) +\S", path.read_text() if path.exists() else "", re.MULTILINE)
    return {name for group in groups for name in group.splitlines()}


def _try_all(trials: Trials, mutants: list[Mutant], killed: dict[str, list], accepted: set[str]) -> None:
    """Updates `killed`: each killed mutant's name, checksum and killing test."""
    kills: dict[int, Counter[str]] = defaultdict(Counter)
    for mutant in mutants:
        last, nearby = killed.pop(mutant.name, (0, None))[1], kills[mutant.checksum]
        tests = sorted(trials.tests_of(mutant), key=lambda test: (test != last, -nearby[test]))
        if killer := trials.killer(mutant, tests):
            killed[mutant.name] = [mutant.checksum, killer]
            nearby[killer] += 1
        elif mutant.name not in accepted:
            print(f"{mutant.old.lineno:4} {'survived ' if tests else 'unreached'} {mutant.name}")


def main() -> int:
    targets = tomllib.loads((TABLES / "targets.toml").read_text())
    parser = argparse.ArgumentParser(prog="scripts/mutate", description=__doc__)
    parser.add_argument("target", choices=targets)
    parser.add_argument("--only", default="", metavar="REGEX", help="only mutants whose name matches")
    parser.add_argument(
        "--survivors",
        action="store_true",
        help="skip listed mutants, and those killed before in unchanged functions",
    )
    parser.add_argument("--list", action="store_true", help="print the mutants and run nothing")
    options = parser.parse_args()
    sys.dont_write_bytecode = False  # Otherwise each fork that imports the project would compile it.
    target = targets[options.target]
    paths = [Path(file).resolve() for file in _expand(target["files"])]
    mutants = [
        one for path in paths for one in mutants_of(path) if re.search(target.get("only", ""), one.name)
    ]
    due = mutants = [one for one in mutants if re.search(options.only, one.name)]
    if options.list:
        print(*(one.name for one in mutants), sep="\n")
        return 0
    accepted = {name for name in _accepted(options.target) if re.search(options.only, name)}
    cache = CACHE / f"{options.target}.json"
    killed = json.loads(cache.read_text()) if cache.exists() else {}
    if options.survivors:
        due = [
            one for one in due if one.name not in accepted and killed.get(one.name, [0])[0] != one.checksum
        ]
    with tempfile.TemporaryDirectory(prefix="mutate-") as scratch:

        def use(items: list[pytest.Item]) -> None:
            _try_all(Trials(items, paths, Path(scratch)), due, killed, accepted)

        try:
            with_tests(_expand(target["tests"]), Path(scratch), use)
        finally:
            CACHE.mkdir(parents=True, exist_ok=True)
            cache.write_text(json.dumps(killed))
    survivors = {one.name for one in mutants} - set(killed)
    for name in sorted(accepted - survivors):
        print(f"listed, but no survivor: {name}")
    print(
        f"{options.target}: {len(mutants)} mutants, {len(survivors)} survive "
        f"({len(survivors) / max(1, len(mutants)):.1%}), {len(survivors - accepted)} of them not listed"
    )
    return int(survivors != accepted)


if __name__ == "__main__":
    raise SystemExit(main())
