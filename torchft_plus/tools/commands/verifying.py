"""``verify``: tests whether a training command writes the same files when groups are killed."""

from __future__ import annotations

import argparse
from pathlib import Path

from lighthouse.common.command_line import Parser, UsageError, whole
from lighthouse.tools import Command
from torchft_plus.tools.commands.running import file_parser, start
from torchft_plus.tools.runs.run import load_for_launch

_VERIFY = """\
Run the command twice on this machine: undisturbed, and with each group killed in turn. With an autosave, all groups
are also killed at once. Compare the files that the two runs write, and say whether the command is safe. The runs
read your files, but cannot change them. TorchTitan, and a command with --patch-trainers, are also compared with the
stock job, which is the same program under plain torchrun. For a ported script, name the original with --stock.
A job that cannot be compared with its stock job passes only with --launch.compare_with_stock=false.
With --rehearse, run the real job once on its own hosts instead, compare its first steps with the stock job's, and
report each time beside its limit.
The file's [[chaos]] entries are ignored."""
_STATUSES = """\
exit status:
  0    safe: the runs wrote the same, and so did the stock job unless you have left it out
  1    unsafe: a kill changed the output, or the run failed after one
  2    usage error; nothing was started
  3    not deterministic: two runs without kills differ too
  4    the result depends on failures by design, as with batch="elastic"
  5    inconclusive: too little was tested, the stock job was not compared, or the differences may be rounding errors
  6    the tensors and file names match, but logged values differ
  7    not stock: the settings, steps, files or weights differ from the stock job's, or the run reports a difference
  8    with --rehearse: a time is near its limit
  130  Ctrl-C
"""


def _tolerance(text: str) -> float:
    try:
        if 0 <= float(text) < 1:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to below 1")


def _parser() -> Parser:
    parser = file_parser("verify", _VERIFY, _STATUSES)
    parser.add_argument(
        "--steps",
        type=whole,
        metavar="N",
        help="end training after N steps, or never with 0 (default: after about a minute)",
    )
    parser.add_argument(
        "--output",
        type=Path,
        action="append",
        default=[],
        metavar="PATH",
        help="a file or folder that the runs start without, such as an earlier run's checkpoints (repeatable)",
    )
    parser.add_argument(
        "--ignore",
        action="append",
        default=[],
        metavar="PATTERN",
        help='files, keys or curves that are not compared, such as "*.png" (repeatable)',
    )
    parser.add_argument(
        "--tolerance",
        type=_tolerance,
        default=0.0,
        help="accept differences up to this share of a tensor's or curve's norm (default: measured)",
    )
    parser.add_argument(
        "--in-place",
        action="store_true",
        help="where mount namespaces are not allowed: let the runs write real files, and compare only --output",
    )
    return parser


def _verify(options: argparse.Namespace) -> int:
    run_file = load_for_launch(options.file, options.overrides)
    if run_file.launch.rehearse:
        if (
            options.steps is not None
            or options.output
            or options.ignore
            or options.tolerance
            or options.in_place
        ):
            raise UsageError(
                "--rehearse compares no files: remove --steps, --output, --ignore, --tolerance and --in-place"
            )
        return start(options)
    from torchft_plus.tools.verify import session  # It imports torch, which --help does not need.

    chosen = session.Options(
        options.steps, options.output, options.ignore, options.tolerance, options.in_place
    )
    return int(session.verify(run_file, chosen))


COMMANDS = {
    "verify": Command("test that a command writes the same files when groups are killed", _parser, _verify)
}
