"""The launcher's step in a run of one job. It may be in a container, so the batch script calls SLURM for it.

In the folder of ``core/launch/backends/slurm_nodes.py``, the script appends the names of its signals to ``signals``, and
SIGTERM when it exits. This program writes ``result``: the exit status, followed by the variables of the next job if there
is to be one. Before that it creates ``retry`` if the job is to be requeued.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.exit_status import TRY_AGAIN
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.decisions import Start
from torchft_plus.tools.commands.batch.launches import Launches, common_parser, export_start, say
from torchft_plus.tools.render.slurm_scripts import STARTED

_HERE = "--launch.host_python="
_LIST_EVERY_S = 5.0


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


def main(words: list[str]) -> None:
    """Take ``OPTION ... -- RUN_FILE OVERRIDE ...``."""
    parser = common_parser()
    parser.add_argument("--nodes-folder", type=Path, required=True)
    parser.add_argument("--name", required=True, help="the name of the run folder")
    split = words.index("--")
    options = parser.parse_args(words[:split])
    nodes: Path = options.nodes_folder.absolute()
    os.environ[FOLDER_VARIABLE] = str(nodes)
    export_start(Start.of_folder(nodes.name))
    launches = Launches(options, words[split + 1 :])
    signal.signal(signal.SIGUSR2, lambda *_: None)  # A notice for the agents reaches every step.
    print(STARTED, flush=True)

    later_starts = _LaterStarts(nodes)

    def watch() -> None:
        with contextlib.suppress(OSError):
            if not launches.signal and later_starts.has_found_one():
                say("SLURM has started this job again, so its earlier start ends.")
                launches.end_job(signal.SIGTERM)
        with contextlib.suppress(OSError):
            if not launches.signal and (names := (nodes / "signals").read_text().split()):
                launches.end_job(signal.Signals[names[0]])

    status = launches.check([sys.executable], _HERE) or launches.train(options.name, watch, _HERE)
    variables = launches.next_link() if status == decisions.OUT_OF_TIME else {}
    if status == TRY_AGAIN and launches.signal != signal.SIGTERM and launches.take_retry():
        ownership.write_own(nodes / "retry", "")
    settings = " ".join(f"{name}={value}" for name, value in variables.items())
    ownership.write_own(nodes / "result", f"{status} {settings}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
