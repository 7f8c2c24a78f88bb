"""The entries of a module's ``state_dict()`` other than its parameters and buffers."""

from __future__ import annotations

import copy
import inspect
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, cast

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from torchft_plus.core.state.model.composite import leaves, version_of
from torchft_plus.core.state.model.side_effects import Reading

EXTRA_STATE = "_extra_state"
_STOCK = ("torch.", "torchtitan.", "torchft_plus.")
"""Their overrides and hooks rename, split or reshard tensors and add no state. Some run collectives."""
_QUANTIZATION = ("absmax", "code", "offset", "blocksize", "quant_type", "dtype", "SCB", "has_fp16_weights")
"""The attributes from which bitsandbytes makes its entries."""


def is_custom(code: Any) -> bool:
    """Return whether an override or a hook may add state."""
    code = getattr(code, "hook", code)  # torch wraps load hooks.
    code = getattr(code, "func", code)
    return not (getattr(code, "__module__", None) or "").startswith(_STOCK)


def _customises(module: nn.Module, methods: Iterable[str], hooks: Iterable[str]) -> bool:
    code = [getattr(module, name) for name in methods]
    code += [hook for name in hooks for hook in vars(module).get(name, {}).values()]
    return any(map(is_custom, code))


class ExtraState:
    """The entry of a module with ``get_extra_state``."""

    def __init__(self, module: nn.Module) -> None:
        self.module = module
        self._reading = Reading(lambda: [module])

    def get(self) -> dict[str, Any]:
        """Return the entries by their keys in the module's state dict."""
        return {EXTRA_STATE: self._reading(self.module.get_extra_state)}

    def signature(self) -> object:
        """Return a value that stays equal as long as the entries do, or None if only the entries can show that."""
        return None

    def can_load(self) -> bool:
        """Return whether the module has code that takes the entries back."""
        return type(self.module).set_extra_state is not nn.Module.set_extra_state

    def load(self, entries: Mapping[str, Any]) -> None:
        """Inverse of ``get``."""
        if EXTRA_STATE in entries and self.can_load():
            self.module.set_extra_state(entries[EXTRA_STATE])


class HookedState(ExtraState):
    """The entries of a module that overrides ``state_dict`` or has hooks for it, with those of its children."""

    def get(self) -> dict[str, Any]:
        """Return the entries that are neither parameters nor buffers, nor computed from these alone."""
        _, extra = self._split()
        return extra

    def _split(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the module's whole state dict, and the extra entries in it."""
        return self._reading(self._read_and_split)

    def _read_and_split(self) -> tuple[dict[str, Any], dict[str, Any]]:
        with _Derived(self._tensors) as derived:
            whole = self.module.state_dict()
        return whole, {key: value for key, value in whole.items() if not derived.has(value)}

    def _tensors(self) -> list[torch.Tensor]:
        return [
            tensor
            for owner in self.module.modules()
            for tensor in (
                *owner.parameters(recurse=False),
                *(
                    buffer
                    for key, buffer in owner.named_buffers(recurse=False)
                    if key not in owner._non_persistent_buffers_set  # pyright: ignore[reportPrivateUsage]
                ),
            )
        ]

    def can_load(self) -> bool:
        """See ``ExtraState``."""
        methods = ("load_state_dict", "_load_from_state_dict", "set_extra_state")
        hooks = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
        return any(_customises(owner, methods, hooks) for owner in self.module.modules())

    def load(self, entries: Mapping[str, Any]) -> None:
        """Call ``load_state_dict``. Parameters and buffers stay exact, even if the state dict holds them rounded."""
        if not self.can_load():
            return
        whole, own = self._split()
        whole = copy.copy(whole)
        for key in own.keys() - entries.keys():
            del whole[key]
        whole.update(entries)
        tensors = [leaf.detach() for tensor in self._tensors() for leaf in leaves(tensor)]
        exact = [tensor.to("cpu", copy=True) for tensor in tensors]
        # An override may leave keys out, such as those of a frozen base.
        lenient = "strict" in inspect.signature(self.module.load_state_dict).parameters
        self.module.load_state_dict(whole, **({"strict": False} if lenient else {}))
        for tensor, values in zip(tensors, exact, strict=True):
            tensor.copy_(values)


class QuantizedState(HookedState):
    """The scales of a layer of bitsandbytes. Reading them as entries would make the host wait for the device."""

    def signature(self) -> object:
        """Return the identities and version counters of the scales, and the plain values beside them."""
        layer: Any = self.module
        inner = getattr(layer.weight, "quant_state", None)
        owners = layer.weight, getattr(layer, "state", None), inner, getattr(inner, "state2", None)
        values = [vars(owner).get(name) for owner in owners if owner is not None for name in _QUANTIZATION]
        return [_Same(value) if isinstance(value, torch.Tensor) else value for value in values]


class _Same:
    """Equals another of its kind if the tensor is the same one, and has not been written to."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._tensor = weakref.ref(tensor)
        self._mark = tensor.data_ptr(), version_of(tensor)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and self._tensor() is other._tensor() and self._mark == other._mark


def _is_only_quantized(module: nn.Module) -> bool:
    """Return whether bitsandbytes' own method alone adds to the state dict of ``module``."""
    saves = getattr(module._save_to_state_dict, "__module__", None)  # pyright: ignore[reportPrivateUsage]
    return (
        saves == "bitsandbytes.nn.modules"
        and type(module).get_extra_state is nn.Module.get_extra_state
        and not vars(module)["_modules"]
        and not _customises(module, ("state_dict",), ("_state_dict_hooks", "_state_dict_pre_hooks"))
    )


def find_extra_state(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, ExtraState]]:
    """Yield the submodules that may add to the state dict, each with the prefix of its keys."""
    if _customises(
        module, ("state_dict", "_save_to_state_dict"), ("_state_dict_hooks", "_state_dict_pre_hooks")
    ):
        holder_class = QuantizedState if _is_only_quantized(module) else HookedState
        yield prefix, holder_class(module)
        return
    if type(module).get_extra_state is not nn.Module.get_extra_state:
        yield prefix, ExtraState(module)
    for name, child in module.named_children():
        yield from find_extra_state(child, f"{prefix}{name}.")


class _Derived(TorchFunctionMode):
    """Tracks the tensors that are computed from the given ones and from no others."""

    def __init__(self, tensors: Callable[[], Iterable[torch.Tensor]]) -> None:
        super().__init__()
        self._tensors = tensors
        self._known = {id(tensor): tensor for tensor in tensors()}

    def has(self, value: object) -> bool:
        if id(value) not in self._known and isinstance(value, nn.Parameter):
            # FSDP2 swaps gathered parameters for their shards while the state dict is made.
            self._known.update((id(tensor), tensor) for tensor in self._tensors())
        return id(value) in self._known

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        # new_tensor and full_like take only the dtype and the device from their input.
        name = getattr(func, "__name__", "")
        if inputs and all(map(self.has, inputs)) and not (name.startswith("new") or name.endswith("_like")):
            outputs = cast("list[object]", tree_leaves(result))
            self._known.update((id(output), output) for output in outputs if isinstance(output, torch.Tensor))
        return result
