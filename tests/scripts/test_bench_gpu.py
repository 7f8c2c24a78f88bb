"""``scripts/bench gpu`` without a GPU: how it reads a trace, and that its workers still run."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from benchmarks.__main__ import main
from benchmarks.gpu import trace
from benchmarks.gpu.bench import PARTS
from benchmarks.gpu.jobs import Job, write_run_file
from benchmarks.gpu.steps import CASES

from torchft_plus.core.config import RunFile

MARKER = f"at::cuda::(anonymous namespace)::{trace.MARKER}(long)"


def _event(category: str, name: str, start_ms: int, length_ms: int, number: int) -> dict:
    times = {"ts": 1000 * start_ms, "dur": 1000 * length_ms}
    return {"cat": category, "name": name, "args": {"correlation": number}} | times


def test_only_what_lies_between_the_markers_counts() -> None:
    events = [
        _event("kernel", "earlier", 0, 5, 1),
        _event("cuda_runtime", "cudaStreamSynchronize", 0, 5, 2),
        _event("kernel", MARKER, 10, 0, 3),
        _event("kernel", "long", 11, 10, 4),
        _event("kernel", "on another stream", 12, 2, 5),
        # The host is ahead, so this call begins before the device reaches the first marker.
        _event("cuda_runtime", "cudaEventSynchronize", 7, 14, 6),
        _event("cuda_runtime", "cudaEventQuery", 22, 0, 7),
        _event("gpu_memcpy", "copy", 26, 4, 8),
        _event("kernel", MARKER, 30, 0, 9),
        _event("cuda_runtime", "cudaDeviceSynchronize", 29, 1, 10),
        {"name": "process_name"},
    ]
    figures = trace.per_step(events, steps=2)
    assert (figures["idle_ms"], figures["waits"], figures["kernels"]) == (3, 0.5, 1.5)
    assert figures["longest_gaps"][0] == (5, "long", "copy")
    assert trace.per_step(events[:4], steps=2) is None


@pytest.mark.parametrize(("gpus", "shared"), [(0, 0), (1, 1), (3, 3), (4, 0)])
def test_a_job_shares_gpus_only_if_there_are_too_few(gpus: int, shared: int, tmp_path: Path) -> None:
    job = Job(groups=2, ranks=2)
    keys = job.keys(tmp_path, tmp_path) | job.launch_keys(gpus)
    run = RunFile.load(write_run_file(tmp_path, keys, [{"at_step": 3, "kill": "replica_1"}]))
    assert (run.launch.shared_gpus, run.uses_gpus, len(run.chaos)) == (shared, gpus > 0, 1)


def test_every_case_is_a_part() -> None:
    assert set(CASES) < set(PARTS)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.long
@pytest.mark.variants(long=1)
@pytest.mark.parametrize("parts", [["1b-2"], ["download", "packing"]], ids="+".join)
def test_the_quick_form_gives_figures(tmp_path: Path, parts: list[str]) -> None:
    options = ["--quick", "--no-torchft", "--rounds=1", "--minutes=9", f"--out={tmp_path}"]
    assert main(["gpu", *options, "--parts", *parts]) == 0
    figures = json.loads((tmp_path / "gpu.json").read_text())["parts"]
    assert list(figures) == parts
    if "1b-2" in parts:
        assert figures["1b-2"]["step_ms"].keys() == {"stock", "torchft_plus"}
    else:
        assert figures["download"].keys() == {"tcp", "torchft_plus"}
