"""An agent's part of ``launch.host_check``."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest
from support.launching import eventually

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.host.checker import Checker
from torchft_plus.core.launch.run_paths import for_host
from torchft_plus.pb import host_pb2 as pb
from torchft_plus.tools.runs.check import check


@pytest.mark.parametrize(
    ("script", "later_s", "failure"),
    [
        ('test "$TORCHFT_PLUS_HOST $CUDA_VISIBLE_DEVICES $MINE" = "h 2,3 x"', 0, ""),
        ("echo first; echo last >&2; exit 3", 0, "exit status 3: last"),
        ("sleep 600", 1_000, "it did not end within launch.host_check_timeout_s = 300"),
    ],
)
def test_a_host_check_reports_its_result(tmp_path: Path, script: str, later_s: float, failure: str) -> None:
    launch = {
        "command": ["true"],
        "host_check": ["sh", "-c", script],
        "gpus_per_rank": 2,
        "env": {"MINE": "x"},
    }
    run = RunFile.from_document(tmp_path, {"launch": launch})
    checker, results = Checker(run, tmp_path, {"PATH": os.environ["PATH"]}), []
    for _ in range(2):
        checker.start(pb.CheckHost(check="id", host="h", slot=1))
    results += checker.poll(time.monotonic())
    eventually(lambda: results.extend(checker.poll(time.monotonic() + later_s)) or results)
    assert results == [("h", pb.CheckResult(check="id", failure=failure))]
    eventually(checker.close)


def test_host_check_paths_are_expanded_and_a_missing_script_is_refused(tmp_path: Path) -> None:
    launch = {"command": ["true"], "host_check": ["python", "$TOOLS/check.py", "-c", "$HOSTNAME"]}
    run = for_host(RunFile.from_document(tmp_path, {"launch": launch}), {"TOOLS": str(tmp_path)})
    assert run.launch.restarts.host_check == ("python", f"{tmp_path}/check.py", "-c", "$HOSTNAME")
    with pytest.raises(ConfigError, match=r"launch\.host_check: there is no .*check\.py"):
        check(run, thorough=False)
