"""The settings for serving and fetching state, resolved for this rank's host."""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from lighthouse.rpc import is_loopback
from torchft_plus.core.communicators.backends import AUTO, VARIABLE, needs_gpu
from torchft_plus.core.communicators.bind import numeric
from torchft_plus.core.device.environment import VISIBLE
from torchft_plus.core.device.interfaces import describe_network, nearest_interface, pci_address
from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.process.memory import available_bytes
from torchft_plus.core.state.model.copies import spare_bytes
from torchft_plus.core.state.transport.pieces import PieceTransport, piece_transport

_CGROUP_LIMITS = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


@dataclass(frozen=True, slots=True)
class StateSettings:
    """See the Manager's ``state_interfaces``, ``state_transport`` and ``catch_up_max_mb``."""

    hosts: tuple[str, ...]
    """The addresses that serve the state. If the first was chosen automatically, a second is the joiners' fallback."""
    why: str
    """Why the first address was chosen, for the log."""
    network: str
    """The name and speed of the first address's interface."""
    transport: PieceTransport | None
    catch_up_max_bytes: int

    @classmethod
    def resolve(
        cls,
        settings: Settings,
        gpu: torch.device | None,
        environment: Mapping[str, str] = os.environ,
    ) -> StateSettings:
        """Resolve the settings for this host. Raise SettingsError if one is invalid."""
        try:
            local_rank = int(environment.get("LOCAL_RANK", settings.group_rank))
            if gpu is None and _expects_gpu(environment):
                gpus = torch.cuda.device_count()
                if gpus:
                    gpu = torch.device("cuda", local_rank % gpus)  # The script has not chosen its GPU yet.
            hosts, why = _hosts(settings, gpu, settings.state_interfaces, local_rank, environment)
            return cls(
                hosts,
                why,
                describe_network(hosts[0]),
                piece_transport(settings.state_transport, settings.security),
                _catch_up_max_bytes(settings.catch_up_max_mb, int(environment.get("LOCAL_WORLD_SIZE", 1))),
            )
        except ValueError as error:
            raise SettingsError(str(error)) from error


def why_only_downloads(settings: Settings, backend_carries_state: bool) -> str:
    """Return why the state must not travel over the communicator, or an empty string if it may (rule M32).

    Raises:
        SettingsError: ``state_transport`` asks for the communicator, and the backend cannot carry the state.
    """
    name = settings.state_transport
    if name not in ("auto", "communicator"):
        return f'state_transport is "{name}"'
    if name == "communicator" and not backend_carries_state:
        raise SettingsError(
            'state_transport is "communicator", but this process group cannot carry the state: use "auto", or one of'
            " the process groups gloo, nccl and rccl"
        )
    if not backend_carries_state:
        return "this process group cannot carry the state"
    if name == "auto" and settings.security.tls is not None:
        return "the communicator would bypass TLS"
    if name == "auto" and settings.state_interfaces:
        return "state_interfaces is set"
    return ""


def copy_room(tensors: Iterable[torch.Tensor], environment: Mapping[str, str] = os.environ) -> float:
    """Return the share of ``tensors`` that could be copied within their own devices. It may be outside of 0 to 1."""
    sizes_bytes: Counter[torch.device] = Counter()
    for tensor in tensors:
        sizes_bytes[tensor.device] += tensor.nbytes

    def room_bytes(device: torch.device) -> float:
        if device.type == "cuda":
            return spare_bytes(device)
        return available_bytes() / max(1, int(environment.get("LOCAL_WORLD_SIZE", 1)))

    return min((room_bytes(device) / size for device, size in sizes_bytes.items() if size), default=1.0)


def _expects_gpu(environment: Mapping[str, str]) -> bool:
    """Return whether this rank was given a backend for GPUs, or GPUs of its own."""
    name = environment.get(VARIABLE) or AUTO
    return needs_gpu(name) or (name == AUTO and any(variable in environment for variable in VISIBLE))


def _hosts(
    settings: Settings,
    gpu: torch.device | None,
    names: Sequence[str],
    local_rank: int,
    environment: Mapping[str, str],
) -> tuple[tuple[str, ...], str]:
    """Return the fields ``hosts`` and ``why``. ``names`` are the setting ``state_interfaces``."""
    if names:
        name = names[local_rank % len(names)]
        try:
            return (numeric(name),), f"{name} of state_interfaces"
        except ValueError as error:
            raise ValueError(
                f"state_interfaces has {name!r}: name a network interface of this host that has an IP address"
            ) from error
    if not settings.bind_was_given and not is_loopback(settings.bind_host):
        place = None if gpu is None else pci_address(gpu)
        name = nearest_interface(place, local_rank, own_address=settings.bind_host, environment=environment)
        if name is not None:
            why = "a SOCKET_IFNAME variable selects it" if gpu is None else f"{name} is nearest to {gpu}"
            return tuple(dict.fromkeys([numeric(name), settings.bind_host])), why
    return (settings.bind_host,), "its own address"


def _catch_up_max_bytes(limit_mb: float | None, local_ranks: int) -> int:
    """Return the limit for a rank's recorded steps. By default, a host's ranks share a quarter of its memory."""
    if limit_mb is None:
        return _host_memory_bytes() // 4 // max(1, local_ranks)
    return math.ceil(1e6 * limit_mb)


def _host_memory_bytes() -> int:
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for path in _CGROUP_LIMITS:
        with suppress(OSError, ValueError):
            limits.append(int(Path(path).read_text()))
    return min(limits)
