"""The SLURM cluster is a site's. If it were not, the tests that use it would pass all the more easily."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import pytest
import test_slurm
from slurm_cluster import SlurmCluster
from slurm_site import UID, USER, covers_for

slurm = test_slurm.slurm
_TASK = """
import os, socket, sys
logs = [os.environ[name] for name in ("TEST_NETWORK_LOG", "TEST_WORK_LOG") if name in os.environ]
print(os.getuid(), socket.gethostname(), all(os.access(log, os.W_OK) for log in logs), sep=",")
"""


def test_closed_folders_show_only_the_way_to_what_the_user_needs() -> None:
    with tempfile.TemporaryDirectory() as name:
        top = Path(name).resolve()
        for folder, mode in {"open": 0o755, "open/checkout": 0o700, "real": 0o755, "other": 0o755}.items():
            (top / folder).mkdir()
            (top / folder).chmod(mode)
        (top / "open/checkout/file").touch()
        (top / "link").symlink_to("real")
        covers = covers_for([top / "open/checkout", top / "link"])
    assert list(covers.items())[-2:] == [
        (str(top), ["link", "open", "real"]),
        (str(top / "open/checkout"), ["file"]),
    ]


@pytest.mark.e2e
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("slurm")
def test_jobs_belong_to_a_user_who_sees_little_and_is_limited(slurm: SlurmCluster) -> None:
    def output(script: str) -> str:
        return slurm.ask_as_user("sh", "-c", f"{script} 2>&1 || true")

    tasks = slurm.ask_as_user("srun", "--nodes=2", sys.executable, "-c", _TASK)
    assert sorted(tasks.split()) == [f"{UID},n1,True", f"{UID},n2,True"]
    assert "permission denied" in output("scontrol show node n1")
    assert "Hidden=YES" in slurm.ask("scontrol", "show", "partition", "train")
    # A task that is still starting could miss the signal, so the other one waits for it before it fails.
    lasting, failing = "touch started; exec sleep 600", "until [ -e started ]; do sleep 0.1; done; false"
    tasks = f"if [ $SLURM_PROCID = 0 ]; then {lasting}; else {failing}; fi"
    assert "Terminating" in output(f"srun --nodes=2 sh -c '{tasks}'")
    has_swap = len(Path("/proc/swaps").read_text().splitlines()) > 1  # It is not limited.
    if slurm.has_cgroups and not has_swap:
        assert "Out Of Memory" in output(f"srun --mem=50 {sys.executable} -c 'bytearray(1) * (200 << 20)'")
    assert f"{USER}:x:{UID}" not in Path("/etc/passwd").read_text(), "the machine's accounts stay as they are"
