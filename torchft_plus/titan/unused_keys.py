"""Removes the keys of TorchTitan's tables that have no effect, with a warning for each. Imports no torchtitan."""

from __future__ import annotations

from typing import Any, cast

from torchft_plus.titan.schema import Tables

_UNUSED_IN_0_3: dict[tuple[str, str], tuple[Any, str]] = {
    ("job", "custom_config_module"): ("", "torchtitan 0.3 has no config modules"),
    ("checkpoint", "enable_ft_dataloader_checkpoints"): (None, "torchtitan 0.3 has no such setting"),
    ("memory_estimation", "disable_fake_mode"): (False, "torchtitan 0.3 has no memory estimation"),
    ("activation_checkpoint", "selective_ac_option"): (
        "op",
        'the selective mode of torchtitan 0.3 always works by operator, like "op", and never by layer',
    ),
    ("activation_checkpoint", "early_stop"): (False, "torchtitan 0.3 never stops a recomputation early"),
    ("model", "print_after_conversion"): (False, "torchtitan 0.3 has no such setting"),
}
"""By table and key: the value that describes what torchtitan 0.3 does anyway, and why any other has no effect."""
_PRECOMPUTE = "precompute_float8_dynamic_scale_for_fsdp"


def drop_unused(tables: Tables, version: tuple[int, int], fault_tolerant: bool) -> tuple[Tables, list[str]]:
    """Return a copy of ``tables`` without the keys that have no effect under this torchtitan, and the warnings."""
    tables = {name: dict(table) for name, table in tables.items()}
    found: list[tuple[str, str]] = []
    if not tables.get("model", {}).get("converters"):
        for name, table in tables.get("quantize", {}).items():
            found += [(f"[{one}]", "model.converters is empty") for one in _inner(f"quantize.{name}", table)]
        # A custom model may read the table itself under 0.2, where torchtitan also checks its keys.
        if version >= (0, 3):
            tables.pop("quantize", None)
    linear = _table(tables.get("quantize", {}).get("linear"))
    if fault_tolerant and _table(linear.get("float8")).get(_PRECOMPUTE):
        tables["quantize"]["linear"] = linear | {"float8": linear["float8"] | {_PRECOMPUTE: False}}
        reason = (
            "a group that comes back would not have the precomputed scales: they are computed in the forward"
        )
        found.append((f"quantize.linear.float8.{_PRECOMPUTE}", reason))
    if version >= (0, 3):
        tables.get("job", {}).pop("description", None)  # It is a comment, which 0.2 only logs.
        for (name, key), (as_it_is, reason) in _UNUSED_IN_0_3.items():
            if tables.get(name, {}).pop(key, as_it_is) != as_it_is:
                found.append((f"{name}.{key}", reason))
    return tables, [f"{key} has no effect, because {reason}" for key, reason in found]


def _table(value: object) -> dict[str, Any]:
    return cast(dict[str, Any], value) if isinstance(value, dict) else {}


def _inner(name: str, table: object) -> list[str]:
    return [f"{name}.{key}" for key in _table(table)] or [name]
