"""The launcher's step in a run of one job. It may be in a container, so the batch script calls SLURM for it.

The script finds this process by its name and signals it. In the folder of ``core/launch/backends/slurm_nodes.py``, this program
writes ``result``: the exit status, followed by the variables of the next job if there is to be one. Before that it creates
``retry`` if the job is to be requeued. If it ends without a result, the script starts it again.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import time
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.deadlines import START_S
from lighthouse.common.exit_status import TRY_AGAIN
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE, remove_orders
from torchft_plus.core.launch.host import prctl
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.decisions import Start
from torchft_plus.tools.commands.batch.launches import (
    Launches,
    announce_step,
    claim_step,
    common_parser,
    export_start,
    say,
)

_RESULT_FETCH_S = START_S
"""The wait for the batch script to fetch an exit status for which the run folder has no room."""
_HERE = "--launch.host_python="
_LIST_EVERY_S = 5.0
_PROCESS_NAME = "torchft-batch"
_MARK_VARIABLE = "TORCHFT_PLUS_STEP"
"""The script sets this variable, by which it finds the step's processes and sends them its signals."""


class _LaterStarts:
    """Notices that the job has been requeued. SLURM cannot end this step if it has lost contact with the node.

    The evidence is the folder that a later start of the job makes beside ``nodes``. Silence is none, so a slow batch
    script or file system ends nothing.
    """

    def __init__(self, nodes: Path) -> None:
        self._parent = nodes.parent
        self._own = Start.of_folder(nodes.name)
        self._list_at_s = 0.0
        self._old_names: set[str] | None = None
        """The first listing. It may have the folders of an old job with the same ID, because SLURM reuses IDs."""

    def has_found_one(self) -> bool:
        """Look again, unless the last look was a moment ago. Raises OSError."""
        if self._own is None or time.monotonic() < self._list_at_s:
            return False
        self._list_at_s = time.monotonic() + _LIST_EVERY_S
        names = set(os.listdir(self._parent))
        if self._old_names is None:
            self._old_names = names
        starts = map(Start.of_folder, names - self._old_names)
        return any(start is not None and start.replaces(self._own) for start in starts)


def _launch(launches: Launches, nodes: Path, name: str) -> int:
    """Return the run's exit status. An earlier step of this job may have begun the run, or even ended it."""
    later_starts = _LaterStarts(nodes)

    def watch() -> None:
        with contextlib.suppress(OSError):
            if not launches.signal and later_starts.has_found_one():
                say("SLURM has started this job again, so its earlier start ends.")
                launches.end_job(signal.SIGTERM)

    if (status := launches.verdict(name, (nodes / "nodes").stat().st_mtime)) is not None:
        return status
    has_begun = strict_paths.exists(launches.folder / name / "events")
    if not has_begun and (status := launches.check([sys.executable], _HERE)):
        return status
    return launches.train(name, watch, _HERE)


def _report(nodes: Path, result: str) -> None:
    """Give the script the result. If the folder has no room for it, show it as this process's command line."""
    try:
        ownership.write_own(nodes / "result", f"{result}\n")
    except OSError:
        prctl.show_as(_PROCESS_NAME, [f"result={result}"])
        time.sleep(_RESULT_FETCH_S)  # The script kills this process once it has read that.


def main(words: list[str]) -> None:
    """Take ``OPTION ... -- RUN_FILE OVERRIDE ...``."""
    parser = common_parser()
    parser.add_argument("--nodes-folder", type=Path, required=True)
    parser.add_argument("--name", required=True, help="the name of the run folder")
    split = words.index("--")
    options = parser.parse_args(words[:split])
    if _MARK_VARIABLE not in os.environ:
        parser.error("this batch script cannot signal the launcher: print it again with `torchft-plus slurm`")
    nodes: Path = options.nodes_folder.absolute()
    os.environ[FOLDER_VARIABLE] = str(nodes)
    export_start(Start.of_folder(nodes.name))
    launches = Launches(options, words[split + 1 :], is_replaceable=True)
    signal.signal(signal.SIGUSR2, lambda *_: None)  # A notice for the agents reaches every step.
    with socket.socket(socket.AF_UNIX) as lock:
        if not claim_step(lock, nodes, "launcher"):
            say("this job's launcher is still running, so its second step ends.")
            return
        prctl.show_as(_PROCESS_NAME, sys.orig_argv)  # From now on the script's signals are safe.
        announce_step()
        status = _launch(launches, nodes, options.name)
        remove_orders(nodes)
        variables = launches.next_link() if status == decisions.OUT_OF_TIME else {}
        is_retried = status == TRY_AGAIN and launches.signal != signal.SIGTERM and launches.take_retry()
        if is_retried:
            with contextlib.suppress(OSError):
                ownership.write_own(nodes / "retry", "")
        launches.alert(status, continues=is_retried or bool(variables))  # The result ends this step.
        _report(nodes, " ".join([str(status), *(f"{name}={value}" for name, value in variables.items())]))


if __name__ == "__main__":
    main(sys.argv[1:])
