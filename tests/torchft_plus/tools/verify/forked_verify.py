"""``forked_verify.py ARGUMENT...`` is ``forked_launcher.py`` for ``verify``, whose runs each have their own view of the files.

Each run therefore gets its own server, which is forked inside that view.
"""

import os
import sys
import traceback
from functools import partial

from support import fork_server
from support.forked_launcher import detach, forked_child

from torchft_plus import cli
from torchft_plus.core.launch.host import zygote_process
from torchft_plus.core.launch.own_lighthouse import lighthouse_process
from torchft_plus.core.process import heap
from torchft_plus.tools.runs.run import supervise
from torchft_plus.tools.verify import trial


def serve(channel):
    """Never return to ``verify``, which would take a rank's exit for the end of its run."""
    detach()
    heap.freeze = lambda: None
    try:
        fork_server.serve(channel)
    except SystemExit as end:
        os._exit(end.code if isinstance(end.code, int) else 1)
    except BaseException:  # noqa: BLE001 - The rank's log gets it.
        traceback.print_exc()
    os._exit(1)


def supervise_forks(*arguments):
    ours, theirs = fork_server.new_channel()
    if not os.fork():
        ours.close()
        serve(theirs)
    theirs.close()
    zygote_process.ChildProcess = lighthouse_process.ChildProcess = partial(forked_child, ours)
    with ours:
        return supervise(*arguments)


if __name__ == "__main__":
    trial.supervise = supervise_forks
    sys.exit(cli.main(sys.argv[1:]))
