"""The environment variables that tune the NCCL backend, and those of NCCL, RCCL and the driver that it needs or forbids."""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Mapping, MutableMapping
from pathlib import Path

from lighthouse.common.text_files import read_bounded
from torchft_plus.core.communicators.nccl.api import FEATURES, Nccl
from torchft_plus.core.communicators.nccl.settings import DEFAULT_MAX_CTAS
from torchft_plus.core.device.environment import RCCL_DEFAULTS, TORCH_DEFAULTS, WITHOUT_RAS, WITHOUT_REVOKE
from torchft_plus.core.device.runtime import Priority, is_rocm

logger = logging.getLogger(__name__)

_OPT_IN = frozenset({"shrink", "grow"})
"""Features that are off by default, because they have not been measured on real hardware."""
_FORBIDDEN = {
    "NCCL_COMM_BLOCKING": "a blocking communicator cannot be aborted when a peer dies",
    "NCCL_COMM_ID": "all communicators would meet at one address",
    "NCCL_LAUNCH_ORDER_IMPLICIT": "the trainer's collectives would wait behind those of a dead replica",
}
_EAGER_CONNECTIONS = {"NCCL_RUNTIME_CONNECT": "0"}
"""With cuMem, RCCL would connect inside a collective's first call, which blocks and cannot be aborted safely."""
_RAISING_CTAS = ("NCCL_MIN_NCHANNELS", "NCCL_MIN_NRINGS", "NCCL_MIN_CTAS", "NCCL_MAX_CTAS")
_CUDA_QUEUES = ("CUDA_DEVICE_MAX_CONNECTIONS", 4)
"""The variable that limits the hardware queues, and how many are enough: FSDP2's three streams and one more."""
_HIP_QUEUES = ("GPU_MAX_HW_QUEUES", 2)
"""HIP's limit is for each priority. Only our communicators use the low one: between groups, and within a group."""


def wanted_features(nccl: Nccl, environment: Mapping[str, str]) -> frozenset[str]:
    """Return the library's features that ``TORCHFT_PLUS_NCCL_WITH`` and ``TORCHFT_PLUS_NCCL_WITHOUT`` leave enabled.

    Raises:
        ValueError: A variable names an unknown feature.
    """

    def listed(variable: str) -> set[str]:
        text = environment.get(variable, "")
        names = set(text.replace(",", " ").split())
        if names - FEATURES.keys():
            raise ValueError(f"{variable} is {text!r}: list only features from {', '.join(FEATURES)}")
        return names

    return nccl.features - (_OPT_IN - listed("TORCHFT_PLUS_NCCL_WITH")) - listed("TORCHFT_PLUS_NCCL_WITHOUT")


def max_ctas(environment: Mapping[str, str]) -> int:
    """Parse ``TORCHFT_PLUS_NCCL_MAX_CTAS``. Raises ValueError."""
    text = environment.get("TORCHFT_PLUS_NCCL_MAX_CTAS") or str(DEFAULT_MAX_CTAS)
    if not (text.isdecimal() and 1 <= int(text) <= 64):
        raise ValueError(f"TORCHFT_PLUS_NCCL_MAX_CTAS is {text!r}: give 1 to 64")
    return int(text)


def stream_priority(environment: Mapping[str, str]) -> Priority:
    """Parse ``TORCHFT_PLUS_NCCL_PRIORITY``. Raises ValueError.

    HIP keeps a few hardware queues per priority, and streams that share one run serially. FSDP2 uses the high priority and torch
    never uses the low one, so the default on ROCm is low.
    """
    text = environment.get("TORCHFT_PLUS_NCCL_PRIORITY") or ("low" if is_rocm() else "high")
    if text not in ("low", "high"):
        raise ValueError(f"TORCHFT_PLUS_NCCL_PRIORITY is {text!r}: use low or high")
    return text


def queue_shortage(environment: Mapping[str, str]) -> str | None:
    """Return the setting that may put our kernels and the trainer's collectives into one hardware queue, or None.

    One order of launches is not enough there: a kernel that waits for a late group would hold up the backward, so that this
    group would look hung too. A group of one rank has no collectives of its own.
    """
    if environment.get("WORLD_SIZE", "1") == "1":
        return None
    name, enough = _HIP_QUEUES if is_rocm() else _CUDA_QUEUES
    if _number(environment.get(name), enough) < enough:
        return f"{name} is {environment[name]}"
    if is_rocm() and stream_priority(environment) == "high":
        return "TORCHFT_PLUS_NCCL_PRIORITY is high"
    if is_rocm() and environment.get("DEBUG_HIP_IGNORE_STREAM_PRIORITY", "0") not in ("", "0", "false"):
        return "DEBUG_HIP_IGNORE_STREAM_PRIORITY is set"
    return None


def prepare_environment(features: frozenset[str], environment: MutableMapping[str, str]) -> dict[str, str]:
    """Set the variables that communicators need, unless the user has. The libraries read them once, at their first communicator.

    Returns:
        The variables that this call has set.

    Raises:
        ValueError: A variable, in the environment or a configuration file, would let a peer's death hang this process.
    """
    given = _configuration_files(environment) | dict(environment)
    _reject_unsafe(given)
    if is_rocm():
        needed = RCCL_DEFAULTS
    elif "revoke" in features:
        needed = {}
    else:
        needed = WITHOUT_REVOKE
    # Even a revoke frees the proxy's buffers, unless cuMem is on. That is NCCL's default, but not RCCL's.
    cumem = given.get("NCCL_CUMEM_ENABLE")
    if is_rocm() and cumem not in (None, "0"):
        needed = needed | _EAGER_CONNECTIONS
    if is_rocm() and ("revoke" not in features or cumem != "1"):
        logger.warning(
            "%s, so an abort may fault a survivor on the same machine: give each group its own machines (docs/gpus.md)",
            "RCCL runs without cuMem" if "revoke" in features else "this RCCL has no ncclCommRevoke",
        )
    for name, value in (needed or {"NCCL_CUMEM_ENABLE": "1"}).items():
        if given.get(name, value) != value:
            logger.warning(
                "%s is %s, so aborting a collective may crash or hang a surviving rank: set it to %s",
                name,
                given[name],
                value,
            )
    for name in _RAISING_CTAS:
        if _number(given.get(name), 0) > max_ctas(environment):
            logger.warning(
                "%s is %s, which overrides the limit of %d thread blocks for collectives between groups. If they do not fit"
                " on the GPU beside the trainer's, steps stall: unset the variable, or set reduce_after_backward to 'always'",
                name,
                given[name],
                max_ctas(environment),
            )
    missing = {
        name: value for name, value in (TORCH_DEFAULTS | WITHOUT_RAS | needed).items() if name not in given
    }
    environment.update(missing)
    return missing


def _reject_unsafe(given: Mapping[str, str]) -> None:
    for name, why in _FORBIDDEN.items():
        if given.get(name, "") not in ("", "0"):
            file = "rccl.conf" if is_rocm() else "nccl.conf"
            raise ValueError(f"{name} is {given[name]!r}, and {why}: unset it, in {file} too")
    # HIP and RCCL do not read this variable, although AMD's launch scripts export it.
    if (
        not is_rocm()
        and given.get("CUDA_DEVICE_MAX_CONNECTIONS") == "1"
        and given.get("WORLD_SIZE", "1") != "1"
    ):
        raise ValueError(
            "CUDA_DEVICE_MAX_CONNECTIONS is 1, so collectives inside and between groups could block each other: unset it"
        )


def _number(text: str | None, default: int) -> int:
    return int(text) if text and text.strip().isdecimal() else default


def _configuration_files(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables in the library's configuration files. The user's file overrides the system's."""
    name = "rccl.conf" if is_rocm() else "nccl.conf"
    own = environment.get("NCCL_CONF_FILE") or os.path.expanduser(f"~/.{name}")
    texts: list[str] = []
    for path in (f"/etc/{name}", own):
        with contextlib.suppress(OSError):
            texts.append(read_bounded(Path(path)).decode(errors="replace"))
    return dict(re.findall(r"^(\w+)=(\S*)", "\n".join(texts), re.MULTILINE))
