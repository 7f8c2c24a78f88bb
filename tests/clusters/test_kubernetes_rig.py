"""The cluster of ``kube``: its isolation, its end, and its agreement with the manual."""

from __future__ import annotations

import ast
import contextlib
import glob
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from cluster_run import ROOT
from daemons import eventually
from kube.cgroups import Cgroups
from kube.cluster import Cluster
from kube.images import IMAGE

HERE = Path(__file__).parent
HOLD_A_CLUSTER = """
import sys
from kube.cluster import cluster, server

def test_hold(cluster):
    print("ready", flush=True)
    sys.stdin.read()
"""


def test_the_tests_play_each_row_of_the_manuals_table_of_failures() -> None:
    section = (ROOT / "docs/reference/kubernetes-objects.md").read_text().partition("\n## Failures\n")[2]
    table = section[section.index("|") :].partition("\n\n")[0]
    events = {row.split("|")[1].strip() for row in table.splitlines()[2:]}
    played = {
        ast.literal_eval(node.args[0])
        for file in HERE.glob("test_kubernetes_*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "stage"
    }
    assert events == played


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.xdist_group("kubernetes")
@pytest.mark.turn(1)
def test_a_pod_is_guarded_and_has_the_clusters_names_but_no_route_out(cluster: Cluster) -> None:
    main = {"name": "main", "image": IMAGE, "command": ["sleep", "9999"]}
    made = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "demo-shell"},
        "spec": {"containers": [main]},
    }
    cluster.server.create(made)
    script = (
        "import os, socket, sys; "
        "print(socket.gethostbyname('kubernetes'), sys.modules['network_guard']._log, os.environ['HF_HUB_OFFLINE'])"
    )
    address, log, is_offline = cluster.ready("shell").execute("python", "-c", script).split()
    assert (address, is_offline) == ("10.96.0.1", "1")
    assert cluster.ready("shell").execute("stat", "-c", "%i", log).strip() == str(Path(log).stat().st_ino)
    with cluster.server.network.inside():
        routes = subprocess.check_output(["ip", "-4", "route"], text=True, timeout=60).splitlines()
    assert all(route.startswith("10.") and " dev nodes" in route for route in routes)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.turn(0)
def test_a_killed_test_leaves_no_process_and_the_next_cluster_removes_its_cgroups(tmp_path: Path) -> None:
    def descendants(pid: int) -> set[int]:
        children = set()
        for file in glob.glob(f"/proc/{pid}/task/*/children"):
            with contextlib.suppress(OSError):  # It has just ended.
                children.update(map(int, Path(file).read_text().split()))
        return children.union(*map(descendants, children))

    def is_alive(pid: int) -> bool:
        try:
            return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # That of a zombie is empty.
        except OSError:
            return False

    (tmp_path / "test_hold.py").write_text(HOLD_A_CLUSTER)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-sq",
        "--disable-plugin-autoload",
        f"--basetemp={tmp_path}/base",
    ]
    variables = os.environ | {
        "PYTHONPATH": os.pathsep.join(map(str, (HERE, ROOT / "tests", ROOT / "tests/e2e")))
    }
    with subprocess.Popen(
        command, cwd=tmp_path, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as owner:
        assert (line := owner.stdout.readline()) == "ready\n", line + owner.stdout.read()
        processes = descendants(owner.pid)
        (name,) = {found for pid in processes for found in cgroup_names(pid)}
        with contextlib.ExitStack() as cleanup:
            Cgroups(cleanup)
        assert groups_named(name), "those of a living cluster stay"
        owner.kill()
    eventually(lambda: not any(map(is_alive, processes)))

    def sweep() -> bool:
        with contextlib.ExitStack() as cleanup:
            Cgroups(cleanup)
        return not groups_named(name)

    eventually(sweep)


def cgroup_names(pid: int) -> list[str]:
    try:
        return re.findall(r"torchft-plus-kubernetes-\w+", Path(f"/proc/{pid}/cgroup").read_text())
    except OSError:
        return []


def groups_named(name: str) -> list[str]:
    return [folder for folder, _, _ in os.walk("/sys/fs/cgroup") if folder.endswith(name)]
