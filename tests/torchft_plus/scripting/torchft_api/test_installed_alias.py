"""`python -m torchft_plus.compat --install`, in a separate environment that borrows this one's packages."""

import os
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from lighthouse.calls import fetch_status

ROOT = Path(__file__).parents[4]


@pytest.mark.slow
def test_torchft_and_its_lighthouse_command_resolve_until_they_are_uninstalled(tmp_path):
    venv.create(tmp_path, symlinks=True)
    borrowed = tmp_path / "borrowed"  # Without a real torchft, should this environment have one.
    borrowed.mkdir()
    for folder in (Path(one) for one in sys.path if one.endswith("site-packages")):
        for path in folder.glob("*"):
            if not path.name.startswith(("torchft", "lighthouse")) and not (borrowed / path.name).exists():
                (borrowed / path.name).symlink_to(path)
    options = {"env": os.environ | {"PYTHONPATH": f"{ROOT}:{borrowed}"}, "cwd": tmp_path, "text": True}

    def python(*words):
        return subprocess.run([tmp_path / "bin/python", *words], capture_output=True, timeout=100, **options)

    assert python("-m", "torchft_plus.compat", "--install").returncode == 0
    names = "torchft.__name__, otel.setup_logger is torchft_plus.otel.setup_logger"
    done = python("-c", f"import torchft.otel as otel, torchft, torchft_plus; print({names})")
    assert done.stdout == "torchft_plus True\n", done.stderr
    command = [tmp_path / "bin/torchft_lighthouse", "--min_replicas", "1", "--bind", "127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as server:
        try:
            assert not fetch_status(server.stdout.readline().split()[-1], timeout_s=60).jobs
        finally:
            server.terminate()
    assert python("-m", "torchft_plus.compat", "--uninstall").stdout.count("removed") == 2
    (borrowed / "torchft.py").write_text("")
    assert "belongs to the real torchft" in python("-m", "torchft_plus.compat", "--install").stderr
    assert not (tmp_path / "bin/torchft_lighthouse").exists()
