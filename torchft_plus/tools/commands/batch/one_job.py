"""The launcher's step in a run of one job. It may be in a container, so the batch script calls SLURM for it.

In the folder of ``core/launch/backends/slurm_nodes.py``, the script appends the names of its signals to ``signals``. This
program writes ``result``: the exit status, followed by the variables of the next job if there is to be one.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from pathlib import Path

from lighthouse.common import ownership
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE
from torchft_plus.tools.commands.batch import decisions
from torchft_plus.tools.commands.batch.launches import Launches, common_parser, export_start
from torchft_plus.tools.render.slurm_scripts import STARTED

_HERE = "--launch.host_python="


def main(words: list[str]) -> None:
    """Take ``OPTION ... -- RUN_FILE OVERRIDE ...``."""
    parser = common_parser()
    parser.add_argument("--nodes-folder", type=Path, required=True)
    parser.add_argument("--name", required=True, help="the name of the run folder")
    split = words.index("--")
    options = parser.parse_args(words[:split])
    nodes: Path = options.nodes_folder.absolute()
    os.environ[FOLDER_VARIABLE] = str(nodes)
    export_start(decisions.Start.of_folder(nodes.name))
    launches = Launches(options, words[split + 1 :])
    signal.signal(signal.SIGUSR2, lambda *_: None)  # A notice for the agents reaches every step.
    print(STARTED, flush=True)

    def watch() -> None:
        with contextlib.suppress(OSError):
            if not launches.signal and (names := (nodes / "signals").read_text().split()):
                launches.end_job(signal.Signals[names[0]])

    status = launches.check([sys.executable], _HERE) or launches.train(options.name, watch, _HERE)
    variables = launches.next_link() if status == decisions.OUT_OF_TIME else {}
    settings = " ".join(f"{name}={value}" for name, value in variables.items())
    ownership.write_own(nodes / "result", f"{status} {settings}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
