"""Chooses the network interface on which a rank serves its state. The one that routes to the Lighthouse is often slow."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

from lighthouse.common.addresses import is_interface, numeric

_SYSFS = Path("/sys")
_NOMINAL_MBPS = 10_000
"""What veths, tunnels and the bridges over them report, whatever carries their traffic."""


@dataclass(frozen=True, slots=True)
class _Interface:
    name: str
    address: str
    speed_mbps: int
    """0 if it is unknown."""
    devices: tuple[Path, ...]
    """The cards beneath it. A container does not see those of its macvlans."""


def pci_address(device: torch.device) -> str:
    """Return a GPU's PCI address in sysfs format, such as "0000:1b:00.0"."""
    found = torch.cuda.get_device_properties(device)
    return f"{found.pci_domain_id:04x}:{found.pci_bus_id:02x}:{found.pci_device_id:02x}.0"


def address_of_interface(name: str) -> str:
    """Return an interface's IPv4 address, without asking DNS. Raises ValueError."""
    if not is_interface(name):
        raise ValueError(f"{name} belongs to another network namespace")
    return numeric(name)


def nearest_interface(
    gpu: str | None,
    local_rank: int,
    address_of: Callable[[str], str] = address_of_interface,
    sysfs: Path = _SYSFS,
    own_address: str = "",
    environment: Mapping[str, str] = os.environ,
) -> str | None:
    """Pick the fastest interface that is up and has an address. Break ties by PCI distance, then by NUMA node.

    Args:
        gpu: The GPU's ``pci_address``. Without a GPU that sysfs lists, only a named interface is picked.
        local_rank: Spreads ranks over equally good interfaces.
        address_of: Returns an interface's address, or raises ValueError if it has none.
        own_address: The address that routes to the Lighthouse.
        environment: Its ``NCCL_SOCKET_IFNAME`` and ``GLOO_SOCKET_IFNAME`` limit the choice.

    Returns:
        The interface's name, or None if the rank should stay with ``own_address``.
    """
    place = (sysfs / "bus/pci/devices" / gpu).resolve() if gpu else None
    has_gpu = place is not None and place.exists()
    fastest = _fastest(list(_interfaces(sysfs, address_of)), own_address, environment, has_gpu)
    scores = {one.name: _nearness(one, place) for one in fastest}
    best = [name for name, score in scores.items() if score == max(scores.values())]
    return best[local_rank % len(best)] if best else None


def describe_network(
    address: str, address_of: Callable[[str], str] = address_of_interface, sysfs: Path = _SYSFS
) -> str:
    """Return the name and speed of the interface with this address, and of a faster one if there is one."""

    def label(one: _Interface) -> str:
        return f"{one.name} at {one.speed_mbps / 1000:g} Gb/s" if one.speed_mbps else one.name

    if _is_loopback(address):
        return "loopback"
    interfaces = list(_interfaces(sysfs, address_of))
    used = next((one for one in interfaces if one.address == address), None)
    if used is None:
        return "an unknown interface"
    fastest = max([used, *filter(_is_hardware, interfaces)], key=lambda one: one.speed_mbps)
    return label(used) if fastest is used else f"{label(used)}; state_interfaces could name {label(fastest)}"


def _fastest(
    interfaces: list[_Interface], own_address: str, environment: Mapping[str, str], has_gpu: bool
) -> list[_Interface]:
    """Return the fastest of the permitted interfaces, unless the rank's own one may be faster. Pure."""
    nccl = environment.get("NCCL_SOCKET_IFNAME", "")
    gloo = environment.get("GLOO_SOCKET_IFNAME", "")
    named = [one for one in interfaces if one.name in gloo.split(",") or _matches(one.name, nccl)]
    unnamed: list[_Interface] = []
    if nccl.startswith("^"):
        unnamed = [one for one in interfaces if not _matches(one.name, nccl[1:])]
    elif has_gpu and not (nccl or gloo):
        unnamed = interfaces
    own_mbps = next((one.speed_mbps for one in interfaces if one.address == own_address), 0)
    if own_address and not own_mbps:  # Cloud adapters report no speed, and outrun a management port.
        unnamed = [one for one in unnamed if not 0 < one.speed_mbps <= _NOMINAL_MBPS]
    permitted = [*named, *filter(_is_hardware, unnamed)]
    best_mbps = max([own_mbps, *(one.speed_mbps for one in permitted)])
    return [one for one in permitted if one.speed_mbps == best_mbps]


def _matches(name: str, patterns: str) -> bool:
    """Return whether a list of NCCL has the name. Its items are prefixes, or whole names after a leading "="."""
    if patterns.startswith("^"):
        return False
    items = tuple(filter(None, (item.partition(":")[0] for item in patterns.removeprefix("=").split(","))))
    return name in items if patterns.startswith("=") else name.startswith(items)


def _is_hardware(interface: _Interface) -> bool:
    return bool(interface.devices) or interface.speed_mbps > _NOMINAL_MBPS


def _is_loopback(address: str) -> bool:
    return address.startswith("127.") or address == "::1"


def _nearness(interface: _Interface, gpu: Path | None) -> tuple[int, bool]:
    if gpu is None or not interface.devices:
        return 0, False
    node = _read(gpu / "numa_node")
    return max(
        (len(Path(os.path.commonpath([gpu, device])).parts), _read(device / "numa_node") == node)
        for device in interface.devices
    )


def _interfaces(sysfs: Path, address_of: Callable[[str], str]) -> Iterator[_Interface]:
    for folder in sorted(sysfs.glob("class/net/*")):
        if _read(folder / "operstate") in ("up", "unknown"):  # An ipvlan reports the latter.
            with suppress(ValueError):
                if (address := address_of(folder.name)) and not _is_loopback(address):
                    yield _Interface(folder.name, address, _speed_mbps(folder), _devices(folder))


def _devices(folder: Path) -> tuple[Path, ...]:
    """Return the interface's card, or those beneath a bond, a VLAN, a macvlan or a bridge."""
    if (folder / "device").exists():
        return ((folder / "device").resolve(),)
    return tuple(device for lower in folder.glob("lower_*") for device in _devices(lower))


def _speed_mbps(folder: Path) -> int:
    speed = _read(folder / "speed")
    # A bridge reports its fastest port, which may be a container's veth.
    if speed.isdecimal() and not (folder / "bridge").exists():
        return int(speed)
    return max(map(_speed_mbps, filter(_devices, folder.glob("lower_*"))), default=0)


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
