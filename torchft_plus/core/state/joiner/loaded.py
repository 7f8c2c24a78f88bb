"""Checks that what was fetched has been loaded, and is on the right device."""

from __future__ import annotations

from typing import NoReturn

import torch

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.checksums import checksums_of, shared_indices
from torchft_plus.core.state.model.manifest import Manifest
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.segments import gather, segments_of
from torchft_plus.core.state.model.sources import OptimizerSource, StateDictSource


def check_devices(registry: StateRegistry, manifest: Manifest) -> None:
    """Raise StateError if a shared tensor that an optimizer or a callable has loaded is on another type of device."""
    entries = {
        name: entry
        for source in registry.sources.values()
        if isinstance(source, StateDictSource | OptimizerSource) and source.shared
        for name, entry in source.capture().entries.items()
    }
    for spec in manifest.tensors:
        if not spec.shared or spec.name not in entries:
            continue
        here = entries[spec.name].local.device.type
        if here != spec.device:
            raise StateError(
                f"after loading, tensor {spec.name!r} is on {here} here and on {spec.device} in the other groups, so this"
                f" group exits before its first update: the code that loads {spec.name.partition('/')[0]!r} must keep"
                " each tensor's device"
            )


def check_loaded(registry: StateRegistry, manifest: Manifest) -> None:
    """Raise StateError unless the shared tensors behind ``state_dict`` callables now have the donors' checksums.

    The fetch has checked the bytes that arrived, but a callable may drop or convert some of them.
    """
    sources = {
        name: source
        for name, source in registry.sources.items()
        if isinstance(source, StateDictSource) and source.shared
    }
    if not sources or not manifest.checksums:
        return
    entries = {name: entry for source in sources.values() for name, entry in source.capture().entries.items()}
    segments = segments_of(manifest.tensors)
    loaded: dict[int, list[torch.Tensor]] = {}
    for index in shared_indices(segments):
        specs = manifest.tensors[segments[index].first : segments[index].last]
        if specs[0].name.partition("/")[0] in sources:
            for spec in specs:
                if spec.name not in entries or entries[spec.name].local.nbytes != spec.size_bytes:
                    _refuse(spec.name, "")
            loaded[index] = [entries[spec.name].local for spec in specs]
    for index, checksum in checksums_of(segments, loaded, lambda index: gather(loaded[index])).items():
        if checksum != manifest.checksums[index]:
            segment = segments[index]
            last = manifest.tensors[segment.last - 1].name
            _refuse(segment.name, f" or another one up to {last!r}" if segment.is_batch else "")


def _refuse(name: str, others: str) -> NoReturn:
    raise StateError(
        f"after loading, tensor {name!r}{others} differs from what the other groups sent, so this group exits before it"
        f" contributes: the function that loads {name.partition('/')[0]!r} must restore everything that the save function returns"
    )
