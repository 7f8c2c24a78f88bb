"""``python -m fuzz --seeds 0-59``: play loops, print what became of each, and count."""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from support import offline

from fuzz.campaign import Campaign
from fuzz.draw import draw
from fuzz.features import Loop
from fuzz.loop_source import source


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m fuzz", description=__doc__)
    parser.add_argument("--seeds", default="0-59", help="first-last, or a list: 3,17,40")
    parser.add_argument("--loop", type=Path, help="loop.json of a run instead of seeds")
    parser.add_argument("--jobs", type=int, default=2, help="loops at the same time")
    parser.add_argument("--minimise", type=float, default=0, metavar="S", help="seconds for each deviation")
    parser.add_argument("--show", action="store_true", help="print the script of each seed, and play nothing")
    parser.add_argument(
        "--out", type=Path, help="where everything of a deviation is kept; default: a new folder"
    )
    arguments = parser.parse_args()
    loops = (
        [Loop.from_json(arguments.loop.read_text())]
        if arguments.loop
        else [draw(s) for s in _seeds(arguments.seeds)]
    )
    if arguments.show:
        for loop in loops:
            print(source(loop, "ours"))
        return 0
    folder = arguments.out or Path(tempfile.mkdtemp(prefix="fuzz-"))
    with Campaign(folder, jobs=arguments.jobs, minimise_s=arguments.minimise) as campaign:
        report = campaign.play(loops, tell=lambda line: print(line, flush=True))
    print(report.summary())
    print(f"kept in {folder}")
    return int(bool(report.deviations))


def _seeds(text: str) -> list[int]:
    seeds: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


if __name__ == "__main__":
    sys.exit(offline.run_main(main))
