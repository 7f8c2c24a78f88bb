"""Checks on real GPUs what the tests can only check on fake ones, and prints a block to paste into a bug report.

It tries our NCCL binding (`nccl`) and torch's reconfigurable backend (`torch_nccl`), and measures the rates that determine how
long a recovery takes. Run it on one machine, in the environment that you train in. It takes a few minutes.
The checks have up to four ranks, which share the GPUs if there are fewer. The last lines say what has not been tried.
The exit status is 1 if a check fails.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import os
import platform
import re
import sys
from collections.abc import Sequence
from contextlib import suppress

import torch

from torchft_plus.core.communicators.nccl.api import Nccl
from torchft_plus.core.device.runtime import is_rocm
from torchft_plus.gpu_check.collectives import (
    availability,
    beside_fsdp,
    carried_state,
    communicator,
    death_in_build,
    death_in_collective,
    init_time,
    queued_kernels,
    replicated_ranks,
)
from torchft_plus.gpu_check.processes import FAILED, NOT_TRIED, Rows, run
from torchft_plus.gpu_check.rates import single_gpu

BACKENDS = ("nccl", "torch_nccl")
VARIABLES = re.compile(r"NCCL_|RCCL_|TORCH_NCCL_|TORCHFT_PLUS_NCCL_|CUDA_|HIP_|ROCR_|HSA_|GPU_|DEBUG_HIP_")
_LEAST_RANKS = 4
"""Two groups of two."""
SECRETS = re.compile(r"PSK|TOKEN|SECRET|PASSWORD|KEY")


def library() -> str:
    try:
        nccl = Nccl.of_torch()
    except (RuntimeError, OSError, AttributeError) as error:
        return f"{FAILED}: our binding cannot load it ({error})"
    features = ", ".join(sorted(nccl.features)) or "no optional feature"
    return f"{'.'.join(map(str, nccl.version))}, with {features}"


def machine() -> Rows:
    with suppress(importlib.metadata.PackageNotFoundError):
        yield "torchft_plus", importlib.metadata.version("torchft_plus")
    toolkit = f"ROCm {torch.version.hip}" if is_rocm() else f"CUDA {torch.version.cuda}"
    yield (
        "torch",
        f"{torch.__version__}, {toolkit}, Python {platform.python_version()}, Linux {platform.release()}",
    )
    yield "RCCL" if is_rocm() else "NCCL", library()
    yield "GPUs", f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}"
    for name, value in sorted(os.environ.items()):
        if VARIABLES.match(name) and not SECRETS.search(name):
            yield name, value


def report(size_mb: int, backends: Sequence[str]) -> Rows:
    yield from machine()
    yield from run(single_gpu, 1, size_mb, "")
    for backend in backends:
        for what, result in check_backend(backend, size_mb):
            yield f"{backend}: {what}", result


def check_backend(backend: str, size_mb: int) -> Rows:
    if backend != "nccl" and (rows := list(run(availability, 1, size_mb, backend))):
        yield from rows
        return
    gpus = torch.cuda.device_count()
    two_groups = max(gpus // 2 * 2, _LEAST_RANKS)
    in_our_binding = [
        (carried_state, 3 if gpus >= 3 else 2),
        (queued_kernels, 2),
        (death_in_build, 3, 0.0),
        (death_in_build, 3, 0.5),
    ]
    for check, size, *arguments in (
        (communicator, 1),
        (init_time, max(gpus, 2)),
        (death_in_collective, 3),
        *(in_our_binding if backend == "nccl" else ()),
        (beside_fsdp, two_groups),
        (replicated_ranks, two_groups),
    ):
        for what, result in run(check, size, size_mb, backend, *arguments):
            yield what, f"{result} ({size} ranks share {gpus} GPU(s))" if size > gpus else result
    # AMD's launch scripts export this value, so a job may have it although this shell does not.
    if is_rocm() and backend == "nccl" and os.environ.get("GPU_MAX_HW_QUEUES") != "2":
        for what, result in run(beside_fsdp, two_groups, size_mb, backend, GPU_MAX_HW_QUEUES="2"):
            yield f"with GPU_MAX_HW_QUEUES=2, {what}", result


def verdict(rows: Sequence[tuple[str, str]], backends: Sequence[str], gpus: int) -> str:
    """Return the outcome, and everything that it says nothing about."""
    gaps = [
        f"{what}: {result.removeprefix(f'{NOT_TRIED}: ')}"
        for what, result in rows
        if result.startswith(NOT_TRIED)
    ]
    gaps += [f"the backend {name}, which --backend has left out" for name in BACKENDS if name not in backends]
    if gpus < _LEAST_RANKS:
        gaps.append(
            f"a GPU for each rank in the checks of more than {gpus}: those ranks took turns and used sockets, so their"
            " results say nothing about speeds or about the links between GPUs"
        )
    gaps.append("the network between machines, which a rehearsal tries")
    outcome = f"{FAILED}. It" if has_failed(rows) else "passed, but it"
    return "\n- ".join([f"gpu-check {outcome} has {NOT_TRIED}:", *gaps])


def has_failed(rows: Sequence[tuple[str, str]]) -> bool:
    return any(result.startswith(FAILED) for _, result in rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--size-mb",
        type=int,
        default=1024,
        help="size of the test state; also scales the model (default 1024)",
    )
    parser.add_argument("--backend", choices=BACKENDS, help="try only this backend (default: both)")
    options = parser.parse_args(arguments)
    if options.size_mb < 4:
        parser.error(f"--size-mb is {options.size_mb}: give at least 4")
    if not torch.cuda.is_available():
        sys.exit(f"gpu-check: torch {torch.__version__} finds no GPU on this machine")
    backends = [options.backend] if options.backend else list(BACKENDS)
    rows: list[tuple[str, str]] = []
    for what, result in report(options.size_mb, backends):
        print(f"{what}: {result}", file=sys.stderr, flush=True)
        rows.append((what, result))
    width = max(len(what) for what, _ in rows)
    print("```text", *(f"{what:{width}}  {result}" for what, result in rows), sep="\n")
    print(f"{verdict(rows, backends, torch.cuda.device_count())}\n```")
    sys.exit(int(has_failed(rows)))


if __name__ == "__main__":
    main()
