"""The zygote: a process that has imported what ranks need, and forks one on request.

``python -m torchft_plus.core.launch.host.zygote LAUNCHER_PID PRELOAD,... ARGUMENT...``, where the arguments are those that
``python`` gets in a cold start. Its standard input is a socket to ``ZygoteProcess``. It only imports: it creates no tensor,
channel or thread, and does not initialise the GPU driver, because none of these would work in a fork.

Its first message is a rank's ``imported.Imports``, or ``NO_IMPORTS``. If it can repeat only some of them, it answers with
those and exits, and ``ZygoteProcess`` starts another zygote.

A rank is forked twice, so that the launcher, which adopts orphans, becomes its parent. Like a rank that was started cold, it
then outlives the zygote, dies with the launcher, and gives the launcher its exit status.

A forked rank's ``/proc/PID/environ`` is the zygote's. A dead zygote is replaced once all groups train.
"""

from __future__ import annotations

import builtins
import contextlib
import json
import os
import runpy
import select
import shutil
import socket
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib.machinery import SourceFileLoader
from types import ModuleType
from typing import Any

from torchft_plus.core.device.environment import driver_is_initialised
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.host import prctl, preloading
from torchft_plus.core.process import heap, imported, loaded_program, recorder_notes
from torchft_plus.core.process.pidfd import open_pidfd

READY = b"ready"
NO_IMPORTS = b"-"
ORDER_BYTES = 1 << 17


def python_arguments(command: Sequence[str]) -> list[str] | None:
    """Return the arguments after ``python`` in ``command``, or None if a fork of this interpreter cannot run it."""
    program, *arguments = command
    arguments = arguments[arguments[:1] == ["-u"] :]  # The output of ranks is unbuffered anyway.
    if program != sys.executable or not arguments:
        return None
    is_module = arguments[0] == "-m" and len(arguments) > 1
    return arguments if is_module or (arguments[0].endswith(".py") and os.path.isfile(arguments[0])) else None


def script_arguments(command: Sequence[str], path: str | None) -> list[str] | None:
    """Like ``python_arguments``, for a console script of this interpreter that is found on ``path``."""
    with (
        contextlib.suppress(OSError),
        open(script := shutil.which(command[0], path=path) or "", "rb") as file,
    ):
        interpreter = os.fsdecode(file.readline(4096)).removeprefix("#!").strip()
        # All virtual environments link to one interpreter, and only their folders tell them apart.
        if os.path.dirname(interpreter) == os.path.dirname(sys.executable) and os.path.samefile(
            interpreter, sys.executable
        ):
            return [script, *command[1:]]
    return None


def main(launcher_pid: int, preload: list[str], arguments: list[str]) -> None:
    """Import, and serve until the launcher closes the socket. In a fork, run the program."""
    stand_in_for(arguments)
    channel = socket.socket(fileno=os.dup(0))
    with open(os.devnull, "rb") as empty:
        os.dup2(empty.fileno(), 0)
    preloading.preload(preload)
    if (message := channel.recv(imported.MOST_BYTES)) != NO_IMPORTS:
        _repeat_imports(imported.Imports.from_bytes(message), channel)
    loaded_program.note_modules()
    if blocker := _blocker():
        print(blocker, file=sys.stderr, flush=True)
        os._exit(1)  # Python would wait for such a thread.
    heap.freeze()
    channel.send(READY)
    _serve(channel, launcher_pid)
    run(arguments)


def _repeat_imports(imports: imported.Imports, channel: socket.socket) -> None:
    if stop := preloading.repeat_imports(imports, _blocker):
        count, reason = stop
        print(
            f"preloading only {count} of {len(imports.modules)} modules: {reason}",
            file=sys.stderr,
            flush=True,
        )
        if count:
            channel.send(replace(imports, modules=imports.modules[:count]).to_bytes())
        os._exit(1)


def stand_in_for(arguments: list[str]) -> None:
    """Set ``sys.argv`` and ``sys.path[0]`` as ``python ARGUMENT...`` would."""
    is_module = arguments[0] == "-m"
    sys.orig_argv = [sys.executable, *arguments]
    sys.argv = ["-m", *arguments[2:]] if is_module else list(arguments)
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(arguments[0]))


def _blocker() -> str | None:
    if driver_is_initialised():
        return "its imports initialised the GPU driver, which then sees every GPU: do not call torch.cuda at import"
    # A pool that is prepared for forks, such as OpenBLAS's, ends its threads at the first one.
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    others = [task for task in os.listdir("/proc/self/task") if int(task) != os.getpid()]
    if others:
        with open(f"/proc/self/task/{others[0]}/comm", encoding="utf-8") as file:
            return (
                f"its imports have started a thread ({file.read().strip()}), whose locks a fork would inherit"
            )
    return None


def _serve(channel: socket.socket, launcher_pid: int) -> None:
    """Fork a rank for each order. Returns only in a forked rank."""
    while True:
        order, descriptors, _, _ = socket.recv_fds(channel, ORDER_BYTES, 4)
        if not order:
            os._exit(0)
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        if (between := os.fork()) == 0:
            channel.close()
            _fork_orphan()
            _become_rank(launcher_pid, json.loads(order), *descriptors)
            return
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(between, 0)


def _fork_orphan() -> None:
    """Fork and exit. Returns in the child, once it has been adopted."""
    parent = open_pidfd(os.getpid())
    if os.fork():
        os._exit(0)
    select.select([parent], [], [], deadlines.FORK_S)
    os.close(parent)


def _become_rank(
    launcher_pid: int,
    variables: dict[str, str],
    link: int,
    stdin: int,
    output: int,
    report: int | None = None,
) -> None:
    os.setsid()
    if not prctl.die_with(launcher_pid):
        os._exit(1)
    prctl.allow_tracing_by(launcher_pid)
    with socket.socket(fileno=link) as launcher:
        # If the launcher has timed out, it has started this rank without the zygote and closed the link.
        try:
            launcher.send(str(os.getpid()).encode())
            is_wanted = launcher.recv(1)
        except OSError:
            is_wanted = False
    if not is_wanted:
        os._exit(1)
    for source, target in ((stdin, 0), (output, 1), (output, 2)):
        os.dup2(source, target)
    os.close(stdin)
    os.close(output)
    os.environ.update(variables)
    preloading.correct_rank()
    if report is not None:
        imported.watch(report, variables)
    prctl.show_as(f"{os.environ.get('REPLICA_ID', 'rank')}.{os.environ.get('RANK', 0)}", sys.orig_argv)
    # These generators were seeded at import, so all forks would draw the same numbers. Python's own reseeds itself.
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()
        if (seed := recorder_notes.first_seed()) is not None:
            torch.default_generator.manual_seed(seed)


def run(arguments: list[str]) -> None:
    """Run the program as the interpreter does. ``runpy``'s public functions remove ``__main__`` before its threads end."""
    module: Any = ModuleType("__main__")
    module.__builtins__ = builtins
    sys.modules["__main__"] = module
    if arguments[0] == "-m":
        runpy._run_module_as_main(arguments[1])  # pyright: ignore[reportAttributeAccessIssue]
        return
    path = module.__file__ = os.path.abspath(arguments[0])
    loader = module.__loader__ = SourceFileLoader("__main__", path)
    exec(compile(loader.get_data(path), path, "exec", dont_inherit=True), vars(module))


if __name__ == "__main__":
    main(int(sys.argv[1]), [name for name in sys.argv[2].split(",") if name], sys.argv[3:])
