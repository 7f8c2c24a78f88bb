"""``fork_server.py MODULE...`` imports the modules, and then forks a Python process for each order on its standard input.

It needs only the standard library, so a stock job or an earlier release can be forked without today's product in it.
A process is forked twice, so that whoever has ordered it becomes its parent. That must be an ancestor of the server.
"""

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading
import time
import weakref
from importlib.machinery import PathFinder, SourceFileLoader
from types import ModuleType

FINALIZE = "FORKS_FINALIZE"
"""With this variable a fork goes through all of Python's shutdown, which copies most of the server's memory."""
_SET_PDEATHSIG = 1
_SET_CHILD_SUBREAPER = 36
_GET_CHILD_SUBREAPER = 37
_ORDER_BYTES = 1 << 17
_DEADLINE_S = 600
"""The first order waits for the imports."""
_libc = ctypes.CDLL(None)
_adopting = threading.Lock()


def new_channel():
    return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)


def order(channel, arguments, environment, streams, folder=None, network=None):
    """Return the pid of a new child that runs ``python ARGUMENT...`` in a session of its own.

    Args:
        channel: the other end of the server's socket.
        arguments: a script or ``-m MODULE``, and its arguments.
        environment: the whole environment.
        streams: the descriptors of its standard input, output and error.
        folder: its working directory, by default ours.
        network: the file of a network namespace to run in.

    Raises:
        OSError: the server or the fork has ended.
    """
    fields = {
        "parent": os.getpid(),
        "arguments": list(arguments),
        "environment": dict(environment),
        "folder": os.path.abspath(folder or "."),
        "network": network,
        "mounts": f"/proc/{os.readlink('/proc/thread-self')}/ns/mnt",
    }
    reply, theirs = new_channel()
    with reply, _adopting:
        adopted_before = ctypes.c_int()
        _libc.prctl(_GET_CHILD_SUBREAPER, ctypes.byref(adopted_before), 0, 0, 0)
        _libc.prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            with theirs:
                text = json.dumps(fields, default=os.fspath)
                socket.send_fds(channel, [text.encode()], [theirs.fileno(), *streams])
            reply.settimeout(_DEADLINE_S)
            pid = reply.recv(32)
        finally:
            _libc.prctl(_SET_CHILD_SUBREAPER, adopted_before.value, 0, 0, 0)
    if not pid:
        raise ConnectionResetError("the fork server did not fork")
    return int(pid)


def serve(channel):
    """Serve until the channel is closed. This returns only in a fork, once its program has ended."""
    inherited_paths = _python_path()
    while True:
        text, descriptors, _, _ = socket.recv_fds(channel, _ORDER_BYTES, 4)
        if not text:
            os._exit(0)
        if (between := os.fork()) == 0:
            break
        for descriptor in descriptors:
            os.close(descriptor)
        os.waitpid(between, 0)
    channel.close()
    fields = json.loads(text)
    # This precedes the second fork, in which a native library may read its variables again.
    os.environ.clear()
    os.environ.update(fields["environment"])
    # The server may have been started by a test with mounts of its own, which hide later network namespaces.
    if os.readlink(fields["mounts"]) != os.readlink("/proc/self/ns/mnt"):
        _enter(fields["mounts"], os.CLONE_NEWNS)
    _become_child_of(fields["parent"], *descriptors)
    os.chdir(fields["folder"])
    if fields["network"]:
        _enter(fields["network"], os.CLONE_NEWNET)
    _repeat_start_up(inherited_paths)
    with quick_exit():
        _run(fields["arguments"])


def hide_heap():
    """Hide all present objects from the collector, and from the search that each Manager makes for schedulers."""
    gc.freeze()
    if heap := sys.modules.get("torchft_plus.core.process.heap"):
        # heap.freeze() would visit each object, and so copy a fork's memory.
        heap._markers[:] = [[heap._MARK]]


def prepare_to_fork():
    """Do once, after the imports, what each fork would otherwise repeat."""
    if loaded_program := sys.modules.get("torchft_plus.core.process.loaded_program"):
        loaded_program.note_modules()
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # These unregister torch's operators.
    hide_heap()


@contextlib.contextmanager
def quick_exit():
    """Unless ``FINALIZE`` is set or the block fails, exit after it without freeing the imported modules."""
    if FINALIZE in os.environ:
        yield
        return
    try:
        yield
    except SystemExit as end:
        if end.code:
            raise
    threading._shutdown()
    atexit._run_exitfuncs()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):  # The program has closed it.
            stream.flush()
    os._exit(0)


def _enter(namespace, kind):
    with open(namespace, "rb") as file:
        os.setns(file.fileno(), kind)


def _become_child_of(parent, reply, *streams):
    between = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == between:
        time.sleep(0.001)
    os.setsid()
    _libc.prctl(_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(1)
    for target, stream in enumerate(streams):
        os.dup2(stream, target)
        os.close(stream)
    os.write(reply, str(os.getpid()).encode())
    os.close(reply)


def _python_path():
    return [os.path.abspath(one) for one in os.environ.get("PYTHONPATH", "").split(os.pathsep) if one]


def _repeat_start_up(inherited_paths):
    """Do what a new interpreter would do differently from the server: its search path, ``sitecustomize`` and seeds."""
    paths = [one for one in _python_path() if one not in inherited_paths]
    sys.path[1:1] = paths
    if PathFinder.find_spec("sitecustomize", paths):
        sys.modules.pop("sitecustomize", None)
        importlib.import_module("sitecustomize")
    if tempfile := sys.modules.get("tempfile"):
        tempfile.tempdir = None
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()


def _run(arguments):
    """``runpy``'s public functions would remove ``__main__`` before its threads end."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__builtins__ = builtins
    sys.orig_argv = [sys.executable, *arguments]
    if work_counter := sys.modules.get("work_counter"):
        work_counter.note_command(arguments)
    if arguments[0] == "-m":
        sys.argv = ["-m", *arguments[2:]]
        sys.path[0] = os.getcwd()
        if not hasattr(sys.modules.get(arguments[1]), "__path__"):
            sys.modules.pop(arguments[1], None)  # runpy warns of a module that is imported already.
        runpy._run_module_as_main(arguments[1])
        return
    sys.argv = list(arguments)
    path = main.__file__ = os.path.abspath(arguments[0])
    sys.path[0] = os.path.dirname(os.path.realpath(path))
    loader = main.__loader__ = SourceFileLoader("__main__", path)
    exec(compile(loader.get_data(path), path, "exec", dont_inherit=True), vars(main))


if __name__ == "__main__":
    own = socket.socket(fileno=os.dup(0))
    gc.disable()
    for name in sys.argv[1:]:
        importlib.import_module(name)
    prepare_to_fork()
    gc.enable()
    serve(own)
