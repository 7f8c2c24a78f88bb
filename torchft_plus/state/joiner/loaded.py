"""Checks that a script's own code has loaded what was fetched."""

from __future__ import annotations

from torchft_plus.state.errors import StateError
from torchft_plus.state.model.digest import plain, range_digest
from torchft_plus.state.model.load_plan import tensor_digest
from torchft_plus.state.model.manifest import Manifest
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.sources import CapturedTensor, StateDictSource


def check_loaded(registry: StateRegistry, manifest: Manifest) -> None:
    """Raise StateError unless the shared tensors behind ``state_dict`` callables now have the donors' digests.

    The fetch has checked the bytes that arrived, but a callable may drop or convert some of them.
    """
    entries: dict[str, CapturedTensor] = {}
    names = [
        name for name, one in registry.sources.items() if isinstance(one, StateDictSource) and one.shared
    ]
    for name in names:
        entries |= registry.sources[name].capture().entries
    specs = manifest.tensors

    def digest_range(number: int, first: int, last: int) -> int:
        return range_digest([plain(entries[specs[number].name].local)[first:last]], specs[number].device)

    for number, (spec, theirs) in enumerate(zip(specs, manifest.tensor_digests, strict=False)):
        source = spec.name.partition("/")[0]
        if not spec.shared or source not in names:
            continue
        local = entries[spec.name].local if spec.name in entries else None
        is_there = local is not None and local.numel() * local.element_size() == spec.size_bytes
        if not is_there or tensor_digest(specs, digest_range, number) != theirs:
            raise StateError(
                f"after loading, tensor {spec.name!r} differs from what the other groups sent, so this group exits before it"
                f" contributes: the function that loads {source!r} must restore everything that the save function returns"
            )
