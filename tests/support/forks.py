"""Python processes for tests, forked from a ``fork_server.py``: their imports would be most of the tests' time.

A server whose modules begin with those of one of ``_STAGES`` is itself forked from that stage. So a test process
imports torch once, however many lists its tests use.
"""

from __future__ import annotations

import atexit
import functools
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from support import fork_server

ROOT = Path(__file__).resolve().parents[2]
LAUNCHER = str(ROOT / "tests/support/forked_launcher.py")
"""Use this script in place of ``-m torchft_plus``."""
TORCHRUN = str(ROOT / "tests/support/forked_torchrun.py")

COMMANDS = (
    "grpc._channel",
    "torchft_plus.cli",
    "torchft_plus.tools.runs.run",
    "lighthouse.cli",
    "lighthouse.serving",
    "pydantic.fields",
    "pydantic.type_adapter",
    "lighthouse.server.threaded",
)
TORCH = ("torch", "torch._dynamo", "torch.distributed.fsdp", "torch.distributed.run")
PLAIN = (*TORCH, *COMMANDS, "torchft_plus.scripting.preload")
TITAN = (*PLAIN, "torchft_plus.titan.preload", "torchtitan.models.llama3")
# Accelerate imports deepspeed, if it is installed, to unwrap a model.
STOCK_FRAMEWORKS = (
    *TORCH,
    "transformers.trainer",
    "transformers.models.llama.modeling_llama",
    "deepspeed",
    "lightning",
)
FRAMEWORKS = (
    *STOCK_FRAMEWORKS,
    *COMMANDS,
    "torchft_plus.scripting.preload",
    *(f"torchft_plus.integrations.{one}" for one in ("transformers", "accelerate", "lightning")),
)
_STAGES = (TORCH, PLAIN, TITAN, STOCK_FRAMEWORKS, FRAMEWORKS)

KEEP_FREED_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(1 << 30)}
"""glibc would return each large tensor to the kernel, and fault it in again in the next step."""
_READ_AT_IMPORT = {
    **KEEP_FREED_MEMORY,
    "PYTHONUNBUFFERED": "1",
    "OMP_NUM_THREADS": "1",
    # With these, pyarrow starts no thread, and torch counts GPUs without initialising the driver.
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
    "PYTORCH_NVML_BASED_CUDA_CHECK": "1",
}


@dataclass(frozen=True)
class Interpreter:
    """A Python, and the variables that it needs from its start, such as ``LD_PRELOAD``."""

    python: str = sys.executable
    variables: tuple[tuple[str, str], ...] = ()


_OWN = Interpreter()


class _Server:
    def __init__(self, preload: tuple[str, ...], interpreter: Interpreter) -> None:
        folder = Path(tempfile.mkdtemp(prefix="forks-"))
        atexit.register(shutil.rmtree, folder, ignore_errors=True)
        self.log = folder / "log"
        self.channel, theirs = fork_server.new_channel()
        environment = os.environ | dict(interpreter.variables) | _READ_AT_IMPORT
        environment["HF_HOME"] = str(folder / "cache")
        paths = [environment.get("PYTHONPATH"), str(ROOT), str(ROOT / "tests")]
        environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        command = [interpreter.python, fork_server.__file__, *preload]
        if stages := [one for one in _STAGES if one == preload[: len(one)] != preload]:
            start = functools.partial(Popen, preload=max(stages, key=len), interpreter=interpreter)
        else:
            start = functools.partial(subprocess.Popen, start_new_session=True)
        with theirs, self.log.open("wb") as log:
            self._process = start(command, env=environment, cwd=ROOT, stdin=theirs, stdout=log, stderr=log)
        atexit.register(self._close)

    def _close(self) -> None:
        self.channel.close()
        self._process.kill()
        self._process.wait()


_servers: dict[tuple[tuple[str, ...], Interpreter], _Server] = {}
_starting = threading.RLock()


class Popen(subprocess.Popen):
    """``subprocess.Popen`` for ``python SCRIPT ...`` or ``python -m MODULE ...``, in a session of its own.

    A library that reads a variable at its import does not see ``env``, and ``/proc`` shows the server's environment.

    Args:
        command: its first word stands for the interpreter.
        preload: what has been imported before it begins.
        interpreter: runs the server.
        network: the file of a network namespace to run in.
        options: ``env``, ``cwd``, ``text`` and the standard streams.
    """

    def __init__(self, command, *, preload=PLAIN, interpreter=_OWN, network=None, **options) -> None:
        self._key = (preload, interpreter)
        with _starting:
            if self._key not in _servers:
                _servers[self._key] = _Server(*self._key)
            self._server = _servers[self._key]
        self._network = network
        super().__init__(command, **options)

    def _execute_child(self, command, _program, _hook, _close, _keep, folder, environment, *rest) -> None:
        pipes = rest[3:9]
        streams = [pipes[at] if pipes[at] != -1 else own for own, at in enumerate((0, 3, 5))]
        environment = os.environ if environment is None else environment
        try:
            self.pid = fork_server.order(
                self._server.channel, command[1:], environment, streams, folder, self._network
            )
        except OSError as error:
            _servers.pop(self._key, None)  # The next test gets a new one.
            raise AssertionError(f"the fork server has failed:\n{self._server.log.read_text()}") from error
        self._child_created = True
        self._close_pipe_fds(*pipes)


def run(command, *, timeout, check=False, capture_output=False, **options) -> subprocess.CompletedProcess:
    """``subprocess.run`` with ``Popen``."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Popen(command, **options) as process:
        try:
            output = process.communicate(timeout=timeout)
        finally:
            process.kill()
    ended = subprocess.CompletedProcess(command, process.returncode, *output)
    if check:
        ended.check_returncode()
    return ended


class Forked(Popen):
    """``python ARGUMENT...`` without input. Its output is appended to ``log``. See ``Popen`` for the rest."""

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        preload: tuple[str, ...] = PLAIN,
        **options,
    ) -> None:
        with log.open("ab") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            super().__init__(["python", *arguments], preload=preload, env=environment, **streams, **options)
