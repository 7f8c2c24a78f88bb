"""The committed protobuf code matches protos/."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
from support import offline

ROOT = Path(__file__).resolve().parents[2]
SCRIPT = ROOT / "scripts" / "protos"


def test_every_proto_file_is_compiled():
    files = {str(path.relative_to(ROOT / "protos")) for path in (ROOT / "protos").rglob("*.proto")}
    assert files == set(runpy.run_path(str(SCRIPT))["PROTOS"])


@pytest.mark.slow
def test_the_committed_code_is_up_to_date():
    install = "import runpy, sys; runpy.run_path(sys.argv[1])['install_compiler']()"
    offline.run_set_up([sys.executable, "-c", install, SCRIPT], timeout=400)
    result = subprocess.run([sys.executable, SCRIPT, "--check"], capture_output=True, text=True, timeout=100)
    assert result.returncode == 0, result.stderr
