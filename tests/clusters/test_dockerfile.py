"""The Dockerfile's pip commands, with the real pip and stub wheels. No container is built."""

import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from cluster_run import ROOT


def wheel(folder: Path, name: str, version: str, source: str = "", requires: str = "") -> Path:
    path, info = folder / f"{name}-{version}-py3-none-any.whl", f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(f"{name}.py", source)
        archive.writestr(
            f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires}"
        )
        archive.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{info}/RECORD", "")
    return path


@pytest.mark.long
@pytest.mark.timeout(600)
def test_the_base_images_torch_is_never_replaced(tmp_path: Path) -> None:
    def shell(command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command, shell=True, cwd=tmp_path, env=environment, capture_output=True, text=True
        )

    (index := tmp_path / "index").mkdir()
    wheel(index, "torch", "2.14.1", "class version: hip = None")
    ours = wheel(tmp_path, "ours", "1", requires="Requires-Dist: torch>=2.13\n")
    subprocess.run([sys.executable, "-m", "venv", tmp_path / "venv"], check=True)
    environment = {"PATH": f"{tmp_path}/venv/bin:{os.environ['PATH']}", "TORCH": "torch==2.14.1"}
    environment |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index), "PIP_DISABLE_PIP_VERSION_CHECK": "1"}
    text = (ROOT / "configs/Dockerfile").read_text().replace("\\\n", "").replace('".[${EXTRA}]"', str(ours))
    commands = re.findall("^RUN (?!apt-get)(.*)", text, re.MULTILINE)
    [packages] = (tmp_path / "venv").glob("lib/*/site-packages")
    for base, gpu, builds in [
        ("2.13.0+rocm7.2", "rocm", True),
        ("2.11.0+rocm7.2", "", False),
        ("", "rocm", False),
        ("", "", True),
    ]:
        environment["GPU"] = gpu
        for folder in (*packages.glob("torch-*"), *packages.glob("ours-*"), packages / "__pycache__"):
            shutil.rmtree(folder, ignore_errors=True)
        (packages / "torch.py").unlink(missing_ok=True)
        if base:
            shutil.unpack_archive(wheel(tmp_path, "torch", base, "class version: hip = 7"), packages, "zip")
        assert all(shell(command).returncode == 0 for command in commands) == builds, (base, gpu)
        assert [one.name for one in packages.glob("torch-*")] == [f"torch-{base or '2.14.1'}.dist-info"]
