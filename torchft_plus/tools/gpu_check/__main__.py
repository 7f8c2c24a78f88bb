"""Checks on real GPUs what the tests can only check on fake ones, and prints a block to paste into a bug report.

It tries our NCCL binding (`nccl`) and torch's reconfigurable backend (`torch_nccl`), and measures the rates that determine how
long a recovery takes. Run it on one machine, in the environment that you train in. It takes a few minutes.
The checks with a dead peer need three GPUs, and those with two groups need four. The exit status is 1 if a check fails.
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
from torchft_plus.tools.gpu_check.collectives import (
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
from torchft_plus.tools.gpu_check.processes import FAILED, Rows, run
from torchft_plus.tools.gpu_check.rates import single_gpu

BACKENDS = ("nccl", "torch_nccl")
VARIABLES = re.compile(r"NCCL_|RCCL_|TORCH_NCCL_|TORCHFT_PLUS_NCCL_|CUDA_|HIP_|ROCR_|HSA_|GPU_|DEBUG_HIP_")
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


def report(size_mb: int, backends: list[str]) -> Rows:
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
    in_our_binding = [
        (carried_state, 2, min(gpus, 3)),
        (queued_kernels, 2, 2),
        (death_in_build, 3, 3, 0.0),
        (death_in_build, 3, 3, 0.5),
    ]
    for check, least, size, *arguments in (
        (communicator, 1, 1),
        (init_time, 2, gpus),
        (death_in_collective, 3, 3),
        *(in_our_binding if backend == "nccl" else ()),
        (beside_fsdp, 4, gpus // 2 * 2),
        (replicated_ranks, 4, gpus // 2 * 2),
    ):
        if gpus >= least:
            yield from run(check, size, size_mb, backend, *arguments)
        else:
            yield check.__name__, f"not tried: needs {least} GPUs"
    # AMD's launch scripts export this value, so a job may have it although this shell does not.
    if is_rocm() and backend == "nccl" and gpus >= 4 and os.environ.get("GPU_MAX_HW_QUEUES") != "2":
        for what, result in run(beside_fsdp, gpus // 2 * 2, size_mb, backend, GPU_MAX_HW_QUEUES="2"):
            yield f"with GPU_MAX_HW_QUEUES=2, {what}", result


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
    rows = []
    for what, result in report(options.size_mb, [options.backend] if options.backend else list(BACKENDS)):
        print(f"{what}: {result}", file=sys.stderr, flush=True)
        rows.append((what, result))
    width = max(len(what) for what, _ in rows)
    failed = any(result.startswith(FAILED) for _, result in rows)
    print("```text", *(f"{what:{width}}  {result}" for what, result in rows), sep="\n")
    print(f"gpu-check {FAILED if failed else 'passed'}\n```")
    sys.exit(int(failed))


if __name__ == "__main__":
    main()
