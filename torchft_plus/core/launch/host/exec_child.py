"""A script that makes a child die with the launcher, and then execs the child's command.

Usage: ``python -I -S exec_child.py PARENT_PID PROGRAM ARGUMENT...``. A hook between fork and exec would run Python code in a
fork of the multi-threaded launcher, which can deadlock. A separate script cannot.
"""

import os
import runpy
import sys


def main(parent_pid: int, command: list[str]) -> None:
    """Ask the kernel for SIGKILL when the launcher dies, however it dies; then exec ``command``."""
    # The package cannot be imported without ``site``, which this script leaves out in order to start fast.
    prctl = runpy.run_path(os.path.join(os.path.dirname(__file__), "prctl.py"))
    if not prctl["die_with"](parent_pid):
        sys.exit("the launcher is gone")
    prctl["allow_tracing_by"](parent_pid)
    try:
        os.execvp(command[0], command)
    except OSError as error:
        print(f"{command[0]} cannot be run: {error.strerror}.", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
