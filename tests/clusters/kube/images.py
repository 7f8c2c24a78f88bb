"""The two images that each node has, and the mounts that complete them.

The training image has little more than the /workspace of configs/Dockerfile. The runtime mounts this machine's /usr, Python
environment and checkout into every container, so the image takes no time to make and the manifests need no patch.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import platform
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any

import network_guard
from cluster_run import ROOT
from monarch_cluster import PYTHON as MONARCHS_PYTHON
from support import offline

from kube.programs import PATH

IMAGE = "example.org/train:1"
PAUSE_IMAGE = "example.org/pause:1"
RECIPE_FILES = (ROOT / "tests/clusters/unchanged_recipe.py", ROOT / "tests/tiny_llama.py")
"""The user's modules, which the guide has the Dockerfile copy to /workspace."""
_PAUSE = """
#include <signal.h>
#include <unistd.h>
void end(int number) { _exit(0); }
int main() { signal(SIGTERM, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
"""
"""The process that holds a pod's namespaces."""
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def make(folder: Path) -> None:
    """Write ``pause.tar``, ``train.tar``, and ``runtime.json``, from which the runtime derives each container."""
    pause = folder / "pause"
    pause.mkdir(parents=True)
    compiler = ["gcc", "-static", "-xc", "-o", f"{pause}/pause", "-"]
    subprocess.run(compiler, input=_PAUSE, text=True, check=True, timeout=300)
    _pack(pause, PAUSE_IMAGE, {"Entrypoint": ["/pause"]})

    variables = offline.variables_to_pass_on() | {
        "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin",
        "PYTHONPATH": str(ROOT),
        network_guard.NAME_SERVER_VARIABLE: "1",
    }
    _fill(folder / "train")
    settings = {"Env": [f"{name}={value}" for name, value in variables.items()], "WorkingDir": "/workspace"}
    _pack(folder / "train", IMAGE, settings)
    (folder / "runtime.json").write_text(json.dumps(_runtime_spec()))


def _fill(root: Path) -> None:
    for name in ("etc", "tmp", "root"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    for name in ("bin", "sbin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in ("configs", "docs/examples"):
        shutil.copytree(ROOT / name, root / "workspace" / name)
    for file in RECIPE_FILES:
        shutil.copy(file, root / "workspace")
    for name in ("assets", "slow", "crawl"):  # The recipe looks for these in its working directory.
        (root / "workspace" / name).symlink_to(f"/data/{name}")
    shutil.copy("/etc/ld.so.cache", root / "etc")
    (root / "etc/nsswitch.conf").write_text("hosts: files dns\n")
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")


def _pack(root: Path, name: str, settings: dict[str, Any]) -> None:
    """Write the folder as an image of one layer, in the format of ``docker save``."""
    layer = subprocess.check_output(["tar", "--create", "--directory", root, "."], timeout=300)
    config = {
        "architecture": _ARCHITECTURES[platform.machine()],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    files = {
        "layer.tar": layer,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tarfile.open(root.with_suffix(".tar"), "w") as archive:
        for file, data in files.items():
            entry = tarfile.TarInfo(file)
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))


def _runtime_spec() -> dict[str, Any]:
    spec = json.loads(subprocess.check_output(["ctr", "oci", "spec"], env={"PATH": PATH}, timeout=300))
    del spec["process"]["rlimits"]  # ctr would allow only 1024 open files.
    system = [Path("/usr"), Path("/etc/alternatives"), Path("/etc/ssl/certs")]
    packages = [path for path in sys.path if path.endswith("-packages")]
    guard_log = os.environ[network_guard.LOG_VARIABLE]
    paths = {Path(path) for path in (*system, ROOT, sys.prefix, sys.base_prefix, *packages, guard_log)}
    if os.path.exists(MONARCHS_PYTHON):
        paths.add(Path(MONARCHS_PYTHON).resolve().parents[1])
    for path in sorted(paths):
        is_outermost = paths.isdisjoint(path.parents)
        if path.exists() and is_outermost:
            # Python must be able to keep its bytecode, or each pod would compile torch.
            options = ["rbind", "ro" if path in system else "rw"]
            spec["mounts"].append(
                {"destination": str(path), "source": str(path), "type": "bind", "options": options}
            )
    return spec
