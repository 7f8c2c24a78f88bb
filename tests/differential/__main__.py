"""Plays cases of the differential test. The status is 1 if one differs from the stock job, even by a known defect."""

import argparse
import functools
import re
import sys
import tempfile
from pathlib import Path

from support import offline

from differential import seeds, traits
from differential.known import known_for


def seed_range(text):
    match = re.fullmatch(r"(\d+)(?:-(\d+))?", text)
    if not match or int(match[1]) > int(match[2] or match[1]):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a seed nor a range, such as 17 or 100-199")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


def parse_arguments():
    values = (f"  {name}: {' '.join(map(str, dict.fromkeys(own)))}" for name, own in traits.VALUES.items())
    parser = argparse.ArgumentParser(
        "scripts/differential",
        description=__doc__,
        epilog="\n".join(["traits, each with its default first:", *values]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("words", nargs="*", metavar="TRAIT=VALUE", help="one case")
    parser.add_argument("--seeds", type=seed_range, metavar="FIRST[-LAST]", help="draw the cases instead")
    parser.add_argument(
        "--pairs",
        action="store_true",
        help="of --seeds, play only enough to have each of their pairs of values",
    )
    parser.add_argument(
        "--shrink", action="store_true", help="remove traits for as long as a case still fails"
    )
    arguments = parser.parse_args()
    if arguments.seeds and arguments.words:
        parser.error("give either traits or --seeds")
    if arguments.pairs and not arguments.seeds:
        parser.error("--pairs needs --seeds, such as 0-2999")
    if arguments.pairs:
        return seeds.all_pairs(arguments.seeds), arguments.shrink
    try:
        cases = map(traits.draw, arguments.seeds) if arguments.seeds else [traits.parse(arguments.words)]
    except ValueError as error:
        parser.error(str(error))
    return cases, arguments.shrink


def command_of(case):
    return " ".join(["scripts/differential", *case.words()])


def shrunk(case, play):
    """The result fails one of the same checks, and has gained no known defect that could be the cause."""

    def fails_alike(other):
        return (
            all(one in known_for(case) for one in known_for(other)) and play(other).keys() & play(case).keys()
        )

    return traits.shrink(case, fails_alike)


def main():
    cases, shrinks = parse_arguments()
    # These import torch, for which --help should not wait.
    from support.shared_runs import SharedRuns

    from differential.play import Player

    root = Path(tempfile.mkdtemp(prefix="differential-"))
    player = Player(SharedRuns(root / "stock"))

    @functools.cache
    def play(case):
        folder = Path(tempfile.mkdtemp(prefix="", dir=root))
        print(f"{command_of(case)}    # in {folder}", flush=True)
        failed = player.compare(case, folder)
        lines = [f"{name}: {text}" for name, text in failed.items()] or ["as the stock job"]
        for line in [*lines, *(f"known: {one.name}" for one in known_for(case))]:
            print(f"    {line}", flush=True)
        return failed

    failing = [case for case in cases if play(case)]
    for case in failing if shrinks else ():
        print(f"Shortest failing case: {command_of(shrunk(case, play))}")
    return int(bool(failing))


if __name__ == "__main__":
    sys.exit(offline.run_main(main))
