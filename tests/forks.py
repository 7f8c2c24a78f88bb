"""Python processes for tests, forked by the launcher's own zygote: their imports would be most of the tests' time.

Each fork starts by running this file, which applies the settings that ``Forked`` has requested.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from torchft_plus.launch.host import prctl, zygote
from torchft_plus.launch.host.zygote_keeper import ZygoteKeeper

ROOT = Path(__file__).resolve().parents[1]
PLAIN = ("torchft_plus.preload", "torch.distributed.fsdp")
TITAN = ("torchft_plus.titan.preload", "torchtitan.models.llama3")
_CLONE_NEWNET = 0x40000000


@functools.cache
def _keeper(preload: tuple[str, ...]) -> ZygoteKeeper:
    folder, told = Path(tempfile.mkdtemp(prefix="zygote-")), []
    # These are read at import.
    fixed = {
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(ROOT)])),
        "PYTHONUNBUFFERED": "1",
        "OMP_NUM_THREADS": "1",
        "HF_HOME": str(folder / "cache"),
    }
    keeper = ZygoteKeeper(
        [__file__], preload, os.environ | fixed, folder / "log", lambda *news: told.append(news)
    )
    atexit.register(lambda: (keeper.close(), shutil.rmtree(folder, ignore_errors=True)))
    while not told:  # The keeper has a deadline.
        keeper.poll(time.monotonic(), may_start=True)
        time.sleep(0.02)
    assert told[0][1] == "ready", (told, (folder / "log").read_text())
    return keeper


class Forked(subprocess.Popen[bytes]):
    """``python ARGUMENT...`` as a child of this process, in a session of its own.

    Args:
        arguments: a script or ``-m MODULE``, and its arguments.
        environment: the whole environment.
        log: the file that its output is appended to.
        preload: what has been imported before it begins.
        network: the file of a network namespace to run in.
    """

    def __init__(
        self,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        preload: tuple[str, ...] = PLAIN,
        network: Path | None = None,
    ) -> None:
        order = json.dumps([list(arguments), dict(environment), os.getcwd(), network and str(network)])
        keeper = _keeper(preload)
        with open(os.devnull, "rb") as empty, log.open("ab") as output:
            prctl.adopt_orphans(True)
            try:
                self._forked_pid = keeper.fork({"FORK_ORDER": order}, empty.fileno(), output.fileno())
            finally:
                prctl.adopt_orphans(False)
        if self._forked_pid is None:
            _keeper.cache_clear()  # The next test gets a new one.
            raise AssertionError("the zygote did not fork")
        super().__init__(arguments)

    def _execute_child(self, *_: object) -> None:
        self.pid, self._child_created = self._forked_pid, True


if __name__ == "__main__":
    arguments, environment, folder, network = json.loads(os.environ["FORK_ORDER"])
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    if network:
        with open(network, "rb") as file:
            assert ctypes.CDLL(None).setns(file.fileno(), _CLONE_NEWNET) == 0
    zygote.stand_in_for(arguments)
    zygote.run(arguments)
