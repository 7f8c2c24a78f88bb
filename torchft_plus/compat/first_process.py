"""Lets the ``torchft-plus`` command end on a signal while it still imports, if it is PID 1 of a container.

The kernel drops a signal for which PID 1 has no handler, and a container runtime sends its signal only once. So the
package imports this module before any other. A program that merely imports the package keeps its handlers.
"""

import os
import signal
import sys


def _is_our_command() -> bool:
    program = sys.argv[0] if sys.argv else ""
    if program != "-m":
        return os.path.basename(program) == "torchft-plus"
    # Python is still looking for the module. Its name precedes the arguments, perhaps in one word with the option.
    word = sys.orig_argv[-len(sys.argv)]
    return (word.partition("m")[2] if word.startswith("-") else word) == "torchft_plus"


if os.getpid() == 1 and _is_our_command():
    for _number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(_number, lambda number, _: os._exit(128 + number))
