"""Splits a model's parameter names into fragments that are synchronized together. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby

from torchft_plus.core.config import ConfigError

WRAPPERS = ("_orig_mod.", "_checkpoint_wrapped_module.")
"""The prefixes that torch.compile and activation checkpointing add to parameter names."""


def plain_name(name: str) -> str:
    """Return a parameter's name without the prefixes that wrappers add."""
    for wrapper in WRAPPERS:
        name = name.replace(wrapper, "")
    return name


def split(
    names: Sequence[str], fragments: int, modules: Sequence[Sequence[str]] = ()
) -> list[tuple[str, ...]]:
    """Split a model into fragments.

    Args:
        names: Plain names of all trainable parameters, in model order.
        fragments: The number of fragments, if ``modules`` is empty. Embeddings, layers and output are distributed
            in order and as evenly as possible. As in torchtitan, everything before the layers counts as one layer,
            and so does everything after them.
        modules: The module names of each fragment.

    Returns:
        The parameter names of each fragment. Every name is in exactly one.

    Raises:
        ConfigError: A module has no parameters, a parameter is in no fragment, or a fragment is empty.
    """
    if modules:
        return _by_modules(names, modules)
    units = [tuple(unit) for _, unit in groupby(names, _units(names).__getitem__)]
    if len(units) < fragments:
        raise ConfigError(
            f"fault_tolerance.num_fragments is {fragments}, but this model has {len(units)} parts to distribute"
            " (each layer, the modules before the layers, and those after them): lower num_fragments."
        )
    least, larger_fragments = divmod(len(units), fragments)
    result: list[tuple[str, ...]] = []
    for index in range(fragments):
        count = least + 1 if index < larger_fragments else least
        result.append(tuple(name for unit in units[:count] for name in unit))
        del units[:count]
    return result


def _units(names: Sequence[str]) -> Mapping[str, str]:
    """Map each parameter to its unit: a layer, everything before the layers, or everything after them."""
    found: dict[str, str] = {}
    has_seen_layer = False
    for name in names:
        parts = name.split(".")
        is_in_layer = len(parts) > 2 and parts[1].isdecimal()  # As in "layers.0.weight".
        if is_in_layer:
            has_seen_layer = True
            found[name] = ".".join(parts[:2])
        else:
            found[name] = "after" if has_seen_layer else "before"
    return found


def _by_modules(names: Sequence[str], modules: Sequence[Sequence[str]]) -> list[tuple[str, ...]]:
    key = "fault_tolerance.module_fqns_per_model_fragment"
    owners: dict[str, int] = {}
    for index, own in enumerate(modules):
        for module in own:
            if module in owners:
                raise ConfigError(f"{key} names {module!r} twice: name each module in one fragment.")
            owners[module] = index
    result: list[list[str]] = [[] for _ in modules]
    used: set[str] = set()
    for name in names:
        # The innermost listed module decides.
        prefixes = [name.rsplit(".", cut)[0] for cut in range(name.count(".") + 1)]
        owner = next((prefix for prefix in prefixes if prefix in owners), None)
        if owner is None:
            raise ConfigError(f"{key} leaves out {name!r}: every parameter must be in a fragment.")
        used.add(owner)
        result[owners[owner]].append(name)
    unknown = [module for module in owners if module not in used]
    if unknown:
        raise ConfigError(
            f"{key} names {unknown[0]!r}, which holds no parameter of this model: its modules are"
            f" {', '.join(dict.fromkeys(_module(name) for name in names))}."
        )
    if not all(result):
        raise ConfigError(f"{key} has an empty fragment: remove it.")
    return [tuple(own) for own in result]


def _module(name: str) -> str:
    parts = name.split(".")
    return ".".join(parts[:2]) if len(parts) > 2 and parts[1].isdecimal() else parts[0]
