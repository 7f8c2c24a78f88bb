"""``torchft-plus ARGUMENT...`` in a process of ``forks.py``. The zygote and the Lighthouse inherit its imports."""

import os
import signal
import sys
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # Only a fork inherits tests/ on its search path.

from support import fork_server
from torchft_plus import cli
from torchft_plus.core.launch.host import zygote_process
from torchft_plus.core.launch.host.process import ChildProcess
from torchft_plus.core.launch.own_lighthouse import lighthouse_process
from torchft_plus.core.process import heap


def forked_child(channel, command, environment, log, stdin=None):
    def fork(variables, stdin, output):
        return fork_server.order(channel, command[command.index("-m") :], variables, (stdin, output, output))

    return ChildProcess(command, environment, log, stdin, fork)


def detach():
    """Keep the launcher's signals away from the server, and do not hold its output open."""
    os.setsid()
    with open(os.devnull, "wb") as nothing:
        for stream in (1, 2):
            os.dup2(nothing.fileno(), stream)

    def survive(*_):
        """A test may signal every process of a run, and a real launcher has no such server."""

    def restore_default():
        if signal.getsignal(signal.SIGTERM) is survive:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    signal.signal(signal.SIGTERM, survive)
    os.register_at_fork(after_in_child=restore_default)


if __name__ == "__main__":
    ours, theirs = fork_server.new_channel()
    if os.fork():  # Now, because the launcher will have threads.
        theirs.close()
        zygote_process.ChildProcess = lighthouse_process.ChildProcess = partial(forked_child, ours)
        with ours:
            sys.exit(cli.main(sys.argv[1:]))
    ours.close()
    detach()
    heap.freeze = lambda: None  # The fork server has done that, and a second pass would copy its memory.
    fork_server.serve(theirs)
