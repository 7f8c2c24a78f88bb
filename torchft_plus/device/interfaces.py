"""Chooses the network interface on which a rank serves its state. The one that routes to the Lighthouse is often slow."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import torch


def pci_address(device: torch.device) -> str:
    """Return a GPU's PCI address in sysfs format, such as "0000:1b:00.0"."""
    found = torch.cuda.get_device_properties(device)
    return f"{found.pci_domain_id:04x}:{found.pci_bus_id:02x}:{found.pci_device_id:02x}.0"


def nearest_interface(
    gpu: str, local_rank: int, address_of: Callable[[str], str], sysfs: Path = Path("/sys")
) -> str | None:
    """Pick the fastest physical interface that is up and has an address. Break ties by PCI distance, then by NUMA node.

    Args:
        gpu: The GPU's ``pci_address``.
        local_rank: Spreads ranks over equally good interfaces.
        address_of: Returns an interface's address, or raises ValueError if it has none.

    Returns:
        The interface's name, or None if sysfs lists none, as in many containers.
    """
    place = (sysfs / "bus/pci/devices" / gpu).resolve()
    scores: dict[str, tuple[int, int, bool]] = {}
    if place.exists():
        for link in sorted(sysfs.glob("class/net/*/device")):
            interface = link.parent
            with suppress(ValueError):
                if _read(interface / "operstate") == "up" and address_of(interface.name):
                    shared = len(Path(os.path.commonpath([place, link.resolve()])).parts)
                    same_node = _read(link / "numa_node") == _read(place / "numa_node")
                    scores[interface.name] = (int(_read(interface / "speed") or 0), shared, same_node)
    best = [name for name, score in scores.items() if score == max(scores.values())]
    return best[local_rank % len(best)] if best else None


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""
