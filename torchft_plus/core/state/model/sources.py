"""The sources that can be registered as state, one class per kind."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from torchft_plus.core.state.errors import StateError, UnsupportedStateError
from torchft_plus.core.state.model.allocate import allocate, fits
from torchft_plus.core.state.model.classes import packages_of
from torchft_plus.core.state.model.composite import leaves, local_of, parts_of
from torchft_plus.core.state.model.manifest import MAX_NAME_CHARACTERS, TensorSpec
from torchft_plus.core.state.model.memory import dtype_by_name, dtype_name, local_tensor
from torchft_plus.core.state.model.module_hooks import is_custom
from torchft_plus.core.state.model.values import DecodeTensor, Json, Scope, decode, encode, reference

# Optimizer options that select an implementation. Implementations may round differently, so all replicas must use the
# same.
IMPLEMENTATION_FLAGS = ("foreach", "fused", "capturable", "differentiable")
_STATE_DICT = "state_dict"
_OTHERS = "others"
_OPTIONS = "options"
"""Keys of an optimizer's tree, besides the indices of its parameters."""

Owned = dict[str, torch.Tensor | None]
"""A module's own table of parameters or of buffers."""


@dataclass(slots=True)  # Never modified. A frozen one takes three times as long to create.
class CapturedTensor:
    """A tensor as captured from a source."""

    tensor: torch.Tensor
    """The tensor as its owner holds it, possibly a DTensor."""
    local: torch.Tensor
    """The local shard, as a plain tensor."""
    shared: bool
    """All replicas must hold the same bytes."""
    changes_in_forward: bool
    """The tensor may change at any time within a step, so it must be copied when it is captured."""


@dataclass(slots=True)
class Captured:
    """The current state of a source: references to tensors, and copies of plain values."""

    entries: dict[str, CapturedTensor] = field(default_factory=dict[str, CapturedTensor])
    values: Json = None
    """The plain values that advance with the step. A joiner loads them before the tensors arrive."""
    tree: Json = None
    """Nested state that refers to ``entries`` by name. A joiner loads it after the tensors have arrived."""

    def add(
        self, name: str, tensor: torch.Tensor, *, shared: bool = True, changes_in_forward: bool = False
    ) -> Json:
        """Add a tensor under its full name, and return the reference that represents it in a tree."""
        if name in self.entries:
            raise UnsupportedStateError(
                f"two tensors have the name {name!r}: keys must still differ when converted to strings"
            )
        if len(name) > MAX_NAME_CHARACTERS:
            raise UnsupportedStateError(
                f"the name {name[:80]!r}... has more than {MAX_NAME_CHARACTERS} characters: shorten it"
            )
        self.entries[name] = CapturedTensor(tensor, local_tensor(tensor, name), shared, changes_in_forward)
        return reference(name)

    def add_whole(
        self, name: str, tensor: torch.Tensor, *, shared: bool = True, changes_in_forward: bool = False
    ) -> None:
        """Add a tensor that also exists on the joiner. For a subclass or a sparse tensor, add its component tensors."""
        parts = parts_of(tensor)
        if parts is None:
            self.add(name, tensor, shared=shared, changes_in_forward=changes_in_forward)
            return
        for key, part in parts.items():
            self.add_whole(f"{name}/{key}", part, shared=shared, changes_in_forward=changes_in_forward)

    def copy_tensor(self, name: str) -> None:
        """Replace the reference to a tensor with a copy."""
        entry = self.entries[name]
        with torch.no_grad():
            clone = entry.tensor.clone().requires_grad_(entry.tensor.requires_grad)
        self.entries[name] = replace(entry, tensor=clone, local=local_of(clone).detach())


class StateSource(ABC):
    """A registered part of the state.

    Args:
        name: Prefix of the tensor names.
        shared: Whether its plain values are identical on all replicas.
    """

    callables: tuple[Callable[..., object], ...] = ()
    """The user's functions that save and load it."""
    owner: object = None
    """The object that we have registered for the script, if any. A checkpoint may lack it."""
    compares_values = True
    """False if the groups agree on its plain values or options within each step, so that they may differ before that."""
    has_tree = False
    """If True, the donor's tree determines which tensors exist. Otherwise the bytes go into the joiner's own tensors."""
    is_optional = False
    """If True, a donor or a checkpoint may lack its tree."""
    is_kept_for_joiners = False
    """If True, it has the state of a step's boundary only if a joiner was expected. A save within a step leaves it out."""
    is_read_by_fetch = True
    """False if only the training thread may capture it. A fetch then receives its tensors into new memory."""

    def __init__(self, name: str, *, shared: bool = True) -> None:
        self.name = name
        self.shared = shared
        self.scope = Scope()

    @abstractmethod
    def capture(self) -> Captured:
        """Return references to the current tensors and copies of the current plain values."""

    def capture_boundary(self) -> Captured:
        """Return what a joiner is sent, which must be the state at the last step boundary."""
        return self.capture()

    def compared_after_replay(self) -> str:
        """Return a text for state that is not shared, but that a joiner must have reproduced if its replay is to count."""
        return ""

    def signature(self) -> dict[str, str]:
        """Return the fields that replicas must have in common, by name."""
        return {}

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        """Return the tensor to receive ``spec`` into: the existing one, or a new one if the donor determines the layout.

        Args:
            spec: The donor's tensor.
            own: The local tensor of that name. For a source with a tree, it is passed only if its layout matches
                the donor's.

        Raises:
            StateError: No local tensor has that name, shape and dtype.
        """
        if self.has_tree:
            return allocate(spec, self.related(spec)) if own is None else own.tensor
        if own is None:
            raise StateError(
                f"the donor has a tensor {spec.name!r} ({spec.describe()}) that is not registered here"
            )
        if not fits(own.local, spec):
            here = f"{dtype_name(own.local.dtype)}{list(own.local.shape)}"
            raise StateError(f"tensor {spec.name!r} is {spec.describe()} at the donor and {here} here")
        # A forward may run here while the bytes arrive, and would write over them.
        return allocate(spec, [own.tensor]) if own.changes_in_forward else own.tensor

    def related(self, spec: TensorSpec) -> Iterable[torch.Tensor]:
        """Return the tensors that show on which device and mesh ``spec`` belongs, the most closely related first."""
        return self.scope.tensors()

    def can_replace(self, name: str) -> bool:
        """Return whether the named tensor may appear, disappear or change its shape during the run."""
        return self.has_tree

    def replace(self, name: str, tensor: torch.Tensor | None) -> None:
        """Replace a tensor for which ``can_replace`` is true with the donor's. Only for sources without a tree."""
        raise NotImplementedError

    def apply_values(self, values: Json) -> None:
        """Load the donor's plain values that advance with the step."""
        if values is not None:
            raise StateError(f"the donor sent plain values for {self.name!r}, which has none here")

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        """Load the donor's tree, after all of its tensors have arrived."""
        if tree is not None:
            raise StateError(f"the donor sent a tree of state for {self.name!r}, which has none here")

    def obstacle_to_catch_up(self) -> str | None:
        """Return why replaying recorded optimizer steps does not update this source, or None if it does."""
        return None

    def find(self, name: str) -> torch.Tensor | None:
        """Return the tensor that ``capture`` would list under ``name``, without a full capture, or None if unknown."""
        return None

    def held(self) -> list[Any] | None:
        """Return the objects from which ``capture`` makes its entries and its tree, or None if that needs a capture.

        It is many times faster. While it returns the same tensors, a capture would give them the same names.
        """
        return None


class ModuleSource(StateSource):
    """Parameters and persistent buffers of a module."""

    def __init__(
        self,
        name: str,
        module: nn.Module,
        local_buffers: Sequence[str],
        *,
        advanced_by_optimizer: bool = False,
    ) -> None:
        super().__init__(name)
        self.advanced_by_optimizer = advanced_by_optimizer
        self._parameters = _parameters(module)
        # For each submodule: the prefix of its names, its table of buffers, and the keys that are not persistent.
        self._owners = [
            (f"{prefix}." if prefix else "", cast("Owned", owner._buffers), owner._non_persistent_buffers_set)  # pyright: ignore[reportPrivateUsage]
            for prefix, owner in module.named_modules()
        ]
        self.buffers: dict[str, tuple[Owned, str]] = {}
        """The owning dict and key of each persistent buffer, as of the last capture."""
        self._find_buffers()
        self._local_buffers = frozenset(local_buffers)
        for parameter_name, (_, _, parameter) in self._parameters.items():
            if is_lazy(parameter):
                raise StateError(
                    f"{name}/{parameter_name} is not initialised yet: run the lazy module once, then register it"
                )
        unknown = self._local_buffers - self.buffers.keys()
        if unknown:
            raise StateError(
                f"local_buffers of {name!r} names {sorted(unknown)[0]!r}, which is not a persistent buffer: "
                f"it has {sorted(self.buffers) or 'none'}"
            )

    def capture(self) -> Captured:
        captured = Captured()
        for name, parameter in self.parameters():
            captured.add_whole(f"{self.name}/{name}", parameter)
        self._find_buffers()
        for name, buffer in self._present_buffers():
            shared = name not in self._local_buffers
            captured.add_whole(f"{self.name}/{name}", buffer, shared=shared, changes_in_forward=True)
        return captured

    def _find_buffers(self) -> None:
        """Refresh ``buffers``, because a forward may register a buffer or fill one that was None."""
        self.buffers = {
            prefix + key: (owned, key)
            for prefix, owned, transient in self._owners
            if owned
            for key in tuple(owned)
            if key not in transient
        }

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        if self.can_replace(spec.name) and (own is None or not fits(own.local, spec)):
            return allocate(spec, self.related(spec))
        return super().target(spec, own)

    def can_replace(self, name: str) -> bool:
        return self._buffer_slot(name) is not None

    def replace(self, name: str, tensor: torch.Tensor | None) -> None:
        slot = self._buffer_slot(name)
        assert slot is not None
        owned, key = slot
        owned[key] = tensor

    def _buffer_slot(self, name: str) -> tuple[Owned, str] | None:
        """Return the dict and key under which a buffer of this name is or would be stored, or None if it is no buffer."""
        key = name.removeprefix(f"{self.name}/")
        if key in self._parameters or "/" in key:
            return None
        if key in self.buffers:
            return self.buffers[key]
        # The donor's forward may have registered a buffer that does not exist here yet.
        attribute = key.rpartition(".")[2]
        for prefix, owned, _ in self._owners:
            if prefix + attribute == key:
                return owned, attribute
        return None

    def parameters(self) -> list[tuple[str, torch.Tensor]]:
        """Return the names and parameters that the module currently holds."""
        return [
            (name, parameter if owned is None else _or_registered(owned.get(key), parameter))
            for name, (owned, key, parameter) in self._parameters.items()
        ]

    def slots(self) -> list[tuple[str, Owned | None, str, torch.Tensor]]:
        """Return (name, owning dict, key, tensor) for each parameter and shared buffer.

        The owning dict is None if the tensor is always the one that was registered.
        """
        found = [(name, *where) for name, where in self._parameters.items()]
        for name, buffer in self._present_buffers():
            if name not in self._local_buffers:
                owned, key = self.buffers[name]
                found.append((name, owned, key, buffer))
        return found

    def find(self, name: str) -> torch.Tensor | None:
        key = name.removeprefix(f"{self.name}/")
        if key in self.buffers:
            owned, attribute = self.buffers[key]
            return owned.get(attribute)
        if key not in self._parameters:
            return None
        held, attribute, parameter = self._parameters[key]
        return parameter if held is None else _or_registered(held.get(attribute), parameter)

    def held(self) -> list[Any] | None:
        self._find_buffers()
        return [tensor for _, tensor in (*self.parameters(), *self._present_buffers())]

    def _present_buffers(self) -> list[tuple[str, torch.Tensor]]:
        found = [(name, owned.get(key)) for name, (owned, key) in self.buffers.items()]
        return [(name, buffer) for name, buffer in found if buffer is not None]


def _or_registered(tensor: torch.Tensor | None, registered: torch.Tensor) -> torch.Tensor:
    return registered if tensor is None else tensor


def _parameters(module: nn.Module) -> dict[str, tuple[Owned | None, str, torch.Tensor]]:
    """Return (owning dict, key, tensor) for each parameter, by name.

    The dict is kept because a script may replace a parameter. For a DTensor it is None: FSDP2 swaps in the
    unsharded parameter, and the registry must keep the shard.
    """
    found: dict[str, tuple[Owned | None, str, torch.Tensor]] = {}
    seen: set[int] = set()
    for prefix, owner in module.named_modules():
        owned = cast("Owned", owner._parameters)  # pyright: ignore[reportPrivateUsage]
        for key, parameter in owned.items():
            if parameter is None or id(parameter) in seen:
                continue
            seen.add(id(parameter))
            where = None if isinstance(parameter, DTensor) else owned
            found[f"{prefix}.{key}" if prefix else key] = (where, key, parameter)
    return found


class OptimizerSource(StateSource):
    """The state of every parameter (by its index across all groups) and the options of every group.

    Also includes the state of optimizers among its attributes, and ``state_dict()`` if that is overridden or has
    hooks. Tensors that ``state_dict()`` shares with ``optimizer.state`` are sent once.
    """

    has_tree = True

    def __init__(self, name: str, optimizer: Optimizer) -> None:
        super().__init__(name)
        self.optimizer = optimizer
        self.scope.packages = frozenset[str]().union(
            *(packages_of(type(part)) for part in self._optimizers().values())
        )

    def stepped(self) -> list[torch.Tensor]:
        """Return the parameters that this optimizer steps."""
        return _stepped(self.optimizer)

    def gradient_bytes(self) -> int:
        """Return the size in bytes of one gradient per trainable parameter, counting local shards for DTensors."""
        locals_ = [local_of(parameter) for parameter in self.stepped() if parameter.requires_grad]
        return sum(local.numel() * local.element_size() for local in locals_)

    def signature(self) -> dict[str, str]:
        kind = type(self.optimizer)
        groups = self.optimizer.param_groups
        fields = {
            f"{self.name}.class": f"{kind.__module__}.{kind.__qualname__}",
            f"{self.name}.parameters per group": str([len(group["params"]) for group in groups]),
        }
        for index, group in enumerate(groups):
            for flag in IMPLEMENTATION_FLAGS:
                if flag in group:
                    fields[f"{self.name}.group {index}.{flag}"] = str(group[flag])
        return fields

    def find(self, name: str) -> torch.Tensor | None:
        _, index, *keys = name.split("/")
        parameter = self._parameter(index)
        if parameter is None or len(keys) != 1:
            return None
        state = self.optimizer.state.get(parameter)
        found = state.get(keys[0]) if isinstance(state, dict) else None  # pyright: ignore
        return found if isinstance(found, torch.Tensor) else None

    def held(self) -> list[Any] | None:
        if len(self._optimizers()) > 1 or self._has_custom_state_dict():
            return None
        states = list(cast("dict[Any, Any]", getattr(self.optimizer, "state", {})).values())
        if not set(map(type, states)) <= {dict}:
            return None
        return [value for state in states for value in state.values()]

    # --- capturing ---

    def capture(self) -> Captured:
        captured = Captured()
        custom = self._has_custom_state_dict()
        tree = self._states(custom)
        names: dict[int, Json] = {}

        def add_once(path: str, tensor: torch.Tensor) -> Json:
            if id(tensor) not in names:
                names[id(tensor)] = captured.add(path, tensor)
            return names[id(tensor)]

        if custom:
            tree[_STATE_DICT] = self.optimizer.state_dict()
        add = add_once if custom else captured.add
        captured.tree = encode(tree, self.name, add, self.scope, self._known_objects(custom))
        captured.values = [
            encode(_options(group), f"{self.name}/group {index}", scope=self.scope)
            for index, group in enumerate(self.optimizer.param_groups)
        ]
        return captured

    def _states(self, custom: bool) -> dict[str, Any]:
        """Return the state of each parameter, and what else the optimizers keep in ``state``."""
        tree: dict[str, Any] = {}
        outer_groups = {id(group) for group in self.optimizer.param_groups}
        for prefix, optimizer in self._distinct_optimizers().items():
            states = cast("dict[Any, Any]", optimizer.state)
            parameters = _stepped(optimizer)
            found = [
                (index, states[parameter])
                for index, parameter in enumerate(parameters)
                if parameter in states
            ]
            tree |= {f"{prefix}{index}": state for index, state in found if type(state) is not dict or state}
            if len(found) != len(states):
                ids = set(map(id, parameters))
                tree[prefix + _OTHERS] = {key: state for key, state in states.items() if id(key) not in ids}
            if prefix:  # The outermost optimizer's options are sent as plain values.
                own = [group for group in optimizer.param_groups if id(group) not in outer_groups]
                tree[prefix + _OPTIONS] = [_options(group) for group in own]
        return {key: self._without_unsendable(state) for key, state in tree.items()} if custom else tree

    def _without_unsendable(self, state: Any) -> Any:
        """Omit what cannot be sent, since the optimizer's own ``state_dict`` converts or drops it."""
        if not isinstance(state, dict):
            return state
        items = cast("dict[Any, Any]", state)
        kept = {key: value for key, value in items.items() if self._can_send(key, value)}
        return items if len(kept) == len(items) else kept

    def _can_send(self, key: object, value: object) -> bool:
        if isinstance(value, torch.Tensor) and isinstance(key, str):
            return True
        try:
            encode({key: value}, self.name, lambda *_: None, self.scope, self._known_objects(False))
        except StateError:
            return False
        return True

    # --- loading ---

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        paged = self._paged_buffer(spec) if own is None else None
        return super().target(spec, own) if paged is None else paged

    def _paged_buffer(self, spec: TensorSpec) -> torch.Tensor | None:
        """Let a paged optimizer of bitsandbytes allocate its managed memory, which torch takes for host memory.

        The optimizer would move an ordinary host tensor to the GPU in its first step.
        """
        parameter = self._parameter(spec.name.partition("/")[2].partition("/")[0])
        if parameter is None or spec.device != "cpu" or spec.shape != parameter.shape:
            return None
        optimizers = cast("Iterable[Any]", self._optimizers().values())
        for optimizer in optimizers:
            if vars(optimizer).get("is_paged") and hasattr(optimizer, "get_state_buffer"):
                buffer = optimizer.get_state_buffer(parameter, dtype=dtype_by_name(spec.dtype))
                return buffer if getattr(buffer, "is_paged", False) else None
        return None

    def related(self, spec: TensorSpec) -> Iterable[torch.Tensor]:
        parameter = self._parameter(spec.name.partition("/")[2].partition("/")[0])
        if parameter is not None:
            yield parameter
        yield from super().related(spec)

    def apply_values(self, values: Json) -> None:
        groups = self.optimizer.param_groups
        decoded: list[Any] = decode(values, self.name, scope=self.scope) if isinstance(values, list) else []
        if len(decoded) != len(groups) or not all(isinstance(options, dict) for options in decoded):
            raise StateError(
                f"the donor sent options for {len(decoded)} groups of optimizer {self.name!r}, which has "
                f"{len(groups)} here"
            )
        for group, options in zip(groups, decoded, strict=True):
            _set_options(group, options)

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        custom = self._has_custom_state_dict()
        objects = self._known_objects(custom)
        # This only adds this rank's present containers to ``objects``, so that ``decode`` fills them in place.
        encode(self._states(custom), self.name, lambda *_: None, self.scope, objects)
        decoded = decode(tree, self.name, tensor, self.scope, objects)
        if not isinstance(decoded, dict) or (_STATE_DICT in decoded) != custom:
            raise StateError(
                f"the donor's state of optimizer {self.name!r} has a different structure from this rank's"
            )
        states = cast("dict[str, Any]", decoded)
        if custom:
            state_dict = states.pop(_STATE_DICT)
            # load_state_dict may take its argument apart.
            states = {
                key: copy.copy(state) if isinstance(state, dict) else state for key, state in states.items()
            }  # pyright: ignore
            self._load_state_dict(state_dict)
        # This comes last, because load_state_dict casts state to the dtype of its parameter.
        self._install_states(states, merge=custom)

    def _install_states(self, states: dict[str, Any], *, merge: bool) -> None:
        """Move the donor's result of ``_states`` into the optimizers. Raises StateError if an entry has no place here."""
        outer_groups = {id(group) for group in self.optimizer.param_groups}
        for prefix, optimizer in self._distinct_optimizers().items():
            mine = states.pop(prefix + _OTHERS, {})
            for index, parameter in enumerate(_stepped(optimizer)):
                if f"{prefix}{index}" in states:
                    mine[parameter] = states.pop(f"{prefix}{index}")
            _install(cast("dict[Any, Any]", optimizer.state), mine, merge=merge)
            own = [group for group in optimizer.param_groups if id(group) not in outer_groups]
            for group, options in zip(own, states.pop(prefix + _OPTIONS, ()), strict=False):
                _set_options(group, options)
        if states:
            raise StateError(
                f"the donor has state for parameter {next(iter(states))[:20]} of optimizer {self.name!r}, which has "
                f"{len(self.stepped())}"
            )

    def _load_state_dict(self, state_dict: Any) -> None:
        """Load ``state_dict`` but keep the options, which came with the plain values and have advanced since."""
        options = [_options(group) for group in self.optimizer.param_groups]
        self.optimizer.load_state_dict(state_dict)
        for group, kept in zip(self.optimizer.param_groups, options, strict=True):
            for key in _options(group):
                del group[key]
            group.update(kept)

    # --- the optimizer's structure ---

    def _optimizers(self) -> dict[str, Optimizer]:
        """Return this optimizer and those that it wraps (ZeRO, SAM, Lookahead), by the prefix of their keys."""
        found = {"": self.optimizer}
        pending = [("", self.optimizer)]
        while pending:
            prefix, outer = pending.pop()
            for key, value in vars(outer).items():
                items = (
                    enumerate(cast("Sequence[object]", value))
                    if isinstance(value, list | tuple)
                    else [("", value)]
                )
                for index, inner in items:
                    if isinstance(inner, Optimizer) and not any(inner is known for known in found.values()):
                        name = f"{prefix}{key}{index}."
                        found[name] = inner
                        pending.append((name, inner))
        return found

    def _distinct_optimizers(self) -> dict[str, Optimizer]:
        """Return the optimizers with distinct ``state``. A wrapper may expose its inner optimizer's state as its own."""
        # In reverse, so that the first of the optimizers that share a state is the one that stays.
        by_state = {
            id(optimizer.state): (key, optimizer)
            for key, optimizer in reversed(self._optimizers().items())
            if hasattr(optimizer, "state")
        }
        return dict(reversed(by_state.values()))

    def _has_custom_state_dict(self) -> bool:
        """Return whether the optimizer's ``state_dict()`` is overridden or has hooks, so that it must be sent too."""
        optimizer = self.optimizer
        save = optimizer.state_dict
        # ZeRO's needs a collective first and adds nothing to its inner optimizer. torch's other overrides do add state.
        in_torch = (getattr(save, "__module__", None) or "").startswith(
            "torch.distributed.optim.post_localSGD"
        )
        hooks = [vars(optimizer).get(f"_optimizer_state_dict_{when}_hooks", {}) for when in ("pre", "post")]
        return in_torch or is_custom(save) or any(is_custom(hook) for some in hooks for hook in some.values())

    def _known_objects(self, custom: bool) -> dict[str, Any]:
        """Return the objects that also exist on a joiner, so that the state may refer to them."""
        known: dict[str, Any] = {
            f"optimizer {prefix}": optimizer for prefix, optimizer in self._optimizers().items()
        }
        known |= {f"group {index}": group for index, group in enumerate(self.optimizer.param_groups)}
        if custom:
            known |= {f"parameter {index}": parameter for index, parameter in enumerate(self.stepped())}
        return known

    def _parameter(self, index: str) -> torch.Tensor | None:
        """Return the parameter whose index across all groups a part of a tensor's name spells, or None."""
        number = int(index) if index.isdecimal() and len(index) < 10 else -1
        for group in self.optimizer.param_groups:
            if 0 <= number < len(group["params"]):
                return group["params"][number]
            number -= len(group["params"])
        return None


def _stepped(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _options(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: option for key, option in group.items() if key != "params"}


def _set_options(group: dict[str, Any], options: Mapping[str, Any]) -> None:
    for key in group.keys() - options.keys() - {"params"}:
        del group[key]
    for key, option in _options(options).items():
        group[key] = _option_in_place(group.get(key), option, group["params"])


def _install(own: dict[Any, Any], states: Mapping[Any, Any], *, merge: bool) -> None:
    """Put ``states`` into an optimizer's ``state``. Without ``merge``, nothing of its old content stays.

    Empty entries are not sent, so they stay. A script's own ``load`` may have made them, and its ``save`` shows them.
    """
    if not merge:
        empty = [key for key, state in own.items() if type(state) is dict and not state and key not in states]
        own.clear()
        own.update({key: {} for key in empty})
    for key, state in states.items():
        if isinstance(own.get(key), dict) and isinstance(state, dict):
            own[key].update(state)
        else:
            own[key] = state


def _option_in_place(own: object, option: Any, parameters: Sequence[torch.Tensor]) -> Any:
    """Update a tensor option (``lr``) in place if possible, because a captured graph or a scheduler may hold it."""
    if not isinstance(option, torch.Tensor):
        return option
    if isinstance(own, torch.Tensor) and own.shape == option.shape and own.dtype == option.dtype:
        with torch.no_grad():
            own.copy_(option)
        return own
    on_device = isinstance(own, torch.Tensor) and own.device.type != "cpu" and len(parameters) > 0
    return option.to(parameters[0].device) if on_device else option


class ValuesSource(StateSource):
    """Plain values behind a pair of callables."""

    def __init__(
        self, name: str, get: Callable[[], object], set_: Callable[[Any], object], *, shared: bool
    ) -> None:
        super().__init__(name, shared=shared)
        self._get = get
        self._set = set_
        self.callables = (get, set_)

    def capture(self) -> Captured:
        return Captured(values=encode(self._get(), self.name, scope=self.scope))

    def apply_values(self, values: Json) -> None:
        self._set(decode(values, self.name, scope=self.scope))


class TensorsSource(StateSource):
    """Named tensors of an algorithm."""

    def __init__(
        self,
        name: str,
        get: Callable[[], Mapping[str, torch.Tensor]],
        *,
        shared: bool,
        changes_in_forward: bool,
        advanced_by_optimizer: bool,
    ) -> None:
        super().__init__(name, shared=shared)
        self._get = get
        self._changes_in_forward = changes_in_forward
        self.advanced_by_optimizer = advanced_by_optimizer

    def capture(self) -> Captured:
        captured = Captured()
        for name, tensor in self._get().items():
            if not isinstance(cast(object, tensor), torch.Tensor):
                raise UnsupportedStateError(
                    f"{name!r} of {self.name!r} is a {type(tensor).__name__}, and register_tensors takes only tensors: "
                    "use register_module for a module, or register_state_dict for nested values"
                )
            captured.add_whole(
                f"{self.name}/{name}", tensor, shared=self.shared, changes_in_forward=self._changes_in_forward
            )
        return captured

    def tensors(self) -> Mapping[str, torch.Tensor]:
        """Return the current tensors, by name."""
        return self._get()

    def find(self, name: str) -> torch.Tensor | None:
        return self._get().get(name.removeprefix(f"{self.name}/"))

    def obstacle_to_catch_up(self) -> str | None:
        if self.advanced_by_optimizer or not self.shared:
            return None
        return f"the tensors of {self.name!r} may be changed by code other than a registered optimizer"


class StateDictSource(StateSource):
    """A nested dict of tensors and plain values behind torchft's pair of callables."""

    has_tree = True

    def __init__(
        self,
        name: str,
        save: Callable[[], object],
        load: Callable[[Any], object],
        *,
        changes_in_forward: bool,
        shared: bool,
        local: Callable[[], Iterable[torch.Tensor]],
    ) -> None:
        super().__init__(name, shared=shared)
        self._local = local
        self._save = save
        self._load = load
        self.callables = (save, load)
        self._changes_in_forward = changes_in_forward

    def capture(self) -> Captured:
        return self.read()

    def read(self) -> Captured:
        """Return the current state, where a subclass's ``capture`` may return a copy of the step's boundary."""
        captured = Captured()
        local = {leaf.data_ptr() for tensor in self._local() for leaf in leaves(tensor)}

        def add(path: str, tensor: torch.Tensor) -> Json:
            shared = self.shared
            if shared and local:
                shared = local_tensor(tensor, path).data_ptr() not in local
            return captured.add(path, tensor, shared=shared, changes_in_forward=self._changes_in_forward)

        captured.tree = encode(self._save(), self.name, add, self.scope)
        return captured

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        self._load(decode(tree, self.name, tensor, self.scope))

    def obstacle_to_catch_up(self) -> str | None:
        if not self.shared:
            return None
        return f"{self.name!r} is registered with save and load functions, which cannot be replayed"
