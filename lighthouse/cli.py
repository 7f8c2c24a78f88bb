"""Command line of the Lighthouse: ``python -m lighthouse``, ``torchft-plus lighthouse``."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Callable, Sequence

from lighthouse import manual, tools
from lighthouse.calls import LighthouseRefused
from lighthouse.common.command_line import (
    BAD_USE,
    FAILED,
    GOOD,
    INTERRUPTED,
    Parser,
    UsageError,
    called,
    complain,
    hint,
    version,
)
from lighthouse.server.storage import StorageError, Superseded
from lighthouse.tools import Command


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command line; returns the exit status (0 success, 1 failure, 2 usage error)."""
    return guarded(lambda: dispatch(list(sys.argv[1:] if argv is None else argv)))


def dispatch(words: list[str]) -> int:
    """Run a subcommand, or else a Lighthouse."""
    if words[:1] == ["--version"]:
        print(version())
        return GOOD
    name, *rest = words if words and not words[0].startswith("-") else ["lighthouse", *words]
    if name not in COMMANDS:
        near = hint(name, COMMANDS) or f"; see {called('lighthouse')} --help"
        raise UsageError(f"{name!r} is not a command{near}")
    return COMMANDS[name].run(COMMANDS[name].parser().read(rest))


def guarded(command: Callable[[], int]) -> int:
    """Run ``command``, and turn input and server errors into a one-line message and an exit status."""
    if os.getpid() == 1:  # In a container. The kernel drops signals for which PID 1 has no handler.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    try:
        return command()
    except SystemExit as end:  # argparse: --help
        return end.code if isinstance(end.code, int) else BAD_USE
    except (ValueError, LighthouseRefused) as error:
        return complain(error, BAD_USE)
    except BrokenPipeError:  # The reader of the output has exited.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return FAILED
    except (OSError, StorageError, Superseded) as error:
        return complain(error, FAILED)
    except (KeyboardInterrupt, EOFError):
        return INTERRUPTED


def _serve_parser() -> Parser:
    # Imported here, so that no other command waits for the import of the daemon.
    from lighthouse import serving

    return serving.make_parser()


def _serve(options: argparse.Namespace) -> int:
    from lighthouse import serving

    return serving.serve(options)


COMMANDS = {
    "lighthouse": Command("run a standalone Lighthouse", _serve_parser, _serve),
    **tools.COMMANDS,
    **manual.COMMANDS,
}
