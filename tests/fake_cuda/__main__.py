"""``PYTHONPATH=tests python -m fake_cuda [--rocm] [COMMAND...]``: build the rig and run a command on it (status 77: no rig)."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from fake_cuda.build import Unavailable, environment

rocm = sys.argv[1:2] == ["--rocm"]
command = sys.argv[1 + rocm :]
with tempfile.TemporaryDirectory() as folder:
    try:
        variables = environment(Path(folder), rocm)
    except Unavailable as error:
        print(error, file=sys.stderr)
        sys.exit(77)
    status = subprocess.call(command, env=variables) if command else 0
    if (misordered := Path(folder, "misordered")).exists():
        sys.exit(f"fake CUDA: VIOLATION:\n{misordered.read_text()[:4000]}")
    sys.exit(status)
