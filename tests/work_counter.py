"""Counts the work that tests cause, in their own process and in all that they start. ``budget.py`` limits the sums.

A process appends a line to the file that ``TEST_WORK_LOG`` names. ``scripts/test`` links this module into each environment,
where a ``.pth`` file calls ``watch()``. It therefore needs only the standard library.
"""

import os
import sys

VARIABLE = "TEST_WORK_LOG"
KINDS = ("jobs", "ranks", "imports", "pauses_s")
_LAUNCHERS = {"torchft_plus", "torchft-plus", "forked_launcher.py"}
_TORCHRUNS = {"torch.distributed.run", "torchrun", "forked_torchrun.py"}

log = os.environ.get(VARIABLE)
"""A fork keeps this, whatever variables it is given."""
_is_rank = False


def note(kind, amount=1):
    if not log:
        return
    try:
        descriptor = os.open(log, os.O_WRONLY | os.O_APPEND)
    except OSError:  # The process has outlived the tests, or a simulated host does not see the file.
        return
    os.write(descriptor, f"{kind} {amount}\n".encode())
    os.close(descriptor)


def _program(arguments):
    """Return the name of the script or module that ``python ARGUMENT...`` runs, and its first argument."""
    words = [os.path.basename(one) for one in arguments if not one.startswith("-")]
    return [*words, "", ""][:2]


def note_command(arguments):
    """Count ``python ARGUMENT...`` if it launches a job."""
    global _is_rank
    program, command = _program(arguments)
    if program == "fork_server.py":  # It may have inherited RANK from a test, which would hide all its ranks.
        _is_rank = False
    if program in _TORCHRUNS or (program in _LAUNCHERS and command == "run"):
        note("jobs")


def _note_rank():
    global _is_rank
    if not _is_rank:  # A rank may set its variable again, and its loader's workers are forks of it.
        _is_rank = True
        note("ranks")


class _TorchFinder:
    """An import hook that finds nothing."""

    has_seen_torch = False

    def find_spec(self, name, path=None, target=None):
        # Programs look for "torch" itself without importing it.
        if name != "torch._C" or self.has_seen_torch:
            return
        self.has_seen_torch = True
        # The number of fork servers depends on how the tests are dealt to the workers.
        if _program(sys.orig_argv[1:])[0] != "fork_server.py":
            note("imports")


def watch():
    """Count this process, and its forks that become ranks."""
    if any(isinstance(one, _TorchFinder) for one in sys.meta_path):
        return
    sys.meta_path.insert(0, _TorchFinder())
    if "RANK" in os.environ:
        _note_rank()
    note_command(sys.orig_argv[1:])
    putenv = os.putenv

    def putenv_and_count(name, value):
        if name == b"RANK":
            _note_rank()
        putenv(name, value)

    os.putenv = putenv_and_count
