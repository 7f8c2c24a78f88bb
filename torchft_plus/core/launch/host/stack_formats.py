"""Parses the stacks that faulthandler and py-spy print. Pure."""

from __future__ import annotations

import json
import re

from torchft_plus.core.process.own_stacks import Threads

_THREAD = re.compile(r"(?:Current thread|Thread) (0x[0-9a-f]+)")
_FRAME = re.compile(r'  File "(.*)", line (\d+|\?\?\?) in (.*)')
_ESCAPE = re.compile(r"\\(?:x([0-9a-f]{2})|u([0-9a-f]{4})|U(00(?:0[0-9a-f]|10)[0-9a-f]{4}))")


def parse_faulthandler(text: str) -> Threads:
    """Return the threads in faulthandler's output. Other lines are ignored."""
    threads: dict[int, list[tuple[str, int, str]]] = {}
    frames: list[tuple[str, int, str]] = []
    for line in text.splitlines():
        if thread := _THREAD.match(line):
            frames = threads[int(thread[1], 16)] = []
        elif frame := _FRAME.fullmatch(line):
            frames.insert(0, (_unescape(frame[1]), int(frame[2].replace("???", "0")), _unescape(frame[3])))
    return threads


def parse_py_spy(text: str) -> tuple[Threads, int]:
    """Return the threads in the output of ``py-spy dump --json``, and the main thread.

    Raises:
        ValueError: The text is not such output, or has no threads.
    """
    try:
        traces = json.loads(text)
        threads = {
            int(trace["thread_id"]): [
                # py-spy prefixes the class, which Python and faulthandler do not.
                (str(frame["filename"]), int(frame["line"]), str(frame["name"]).rpartition(".")[2])
                for frame in reversed(trace["frames"])
            ]
            for trace in traces
        }
        # The oldest thread is listed last.
        main = next((thread for thread in traces if thread.get("os_thread_id") == thread["pid"]), traces[-1])
        return threads, int(main["thread_id"])
    except (LookupError, TypeError) as error:
        raise ValueError(f"py-spy's output has an unknown format: {error!r}") from error


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda match: chr(int(match[1] or match[2] or match[3], 16)), text)
