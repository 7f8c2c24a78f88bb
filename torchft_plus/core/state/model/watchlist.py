"""The registered tensors that are watched for changes that replay cannot reproduce, and what may change each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

import torch

from torchft_plus.core.state.model.composite import leaves, local_of
from torchft_plus.core.state.model.movement import Kind
from torchft_plus.core.state.model.sources import (
    ModuleSource,
    OptimizerSource,
    StateDictSource,
    StateSource,
    TensorsSource,
)

_STATE_TENSORS = 4
"""State tensors watched for the first parameter of each optimizer group. A manual reset affects all parameters."""


def _nothing() -> torch.Tensor:
    nothing = torch.zeros(0)
    for _ in range(7):
        nothing.zero_()  # so that its version counter is not that of a fresh tensor
    return nothing


_NOTHING = _nothing()


_Slot = tuple[Mapping[str, torch.Tensor | None], str]
"""The dict that holds a tensor, and its key."""


class RegisteredTensors:
    """The ``Watchlist`` of a registry.

    State that can only be fetched whole, or that may differ between replicas, is not watched. Optimizer parameters
    are the exception, because a save function that is called within a step must not return modified parameters.

    This is called several times per step, and takes about 20 us for 300 tensors.

    Args:
        sources: The registered sources, by name.
        kept: Returns the buffers that are reduced or rolled back with the step.
    """

    def __init__(
        self, sources: Mapping[str, StateSource], kept: Callable[[], Iterable[torch.Tensor]] = tuple
    ) -> None:
        self._sources = sources
        self._names: Sequence[tuple[str, Kind]] = ()
        # The sources and the sizes of the optimizers' groups for which ``_names`` was listed. None before the first
        # listing, and empty if another is due.
        self._named_for: tuple[object, ...] | None = None
        # The three runs of ``tensors``, in the order of ``_names``: those that are looked up in their module each time,
        # those that are always the same object, and those that their sources are asked for.
        self._slots: list[_Slot] = []
        self._fixed: list[torch.Tensor] = []
        self._others: list[TensorsSource | OptimizerSource] = []
        self.kept = kept

    @property
    def has_callables(self) -> bool:
        """Whether any shared state was registered with ``register_state_dict``."""
        shared = (source for source in self._sources.values() if source.shared)
        return any(isinstance(source, StateDictSource) and source.callables for source in shared)

    def names(self) -> Sequence[tuple[str, Kind]]:
        """See ``Watchlist``."""
        optimizers = [source for source in self._sources.values() if isinstance(source, OptimizerSource)]
        counts = [
            tuple(len(group["params"]) for group in optimizer_source.optimizer.param_groups)
            for optimizer_source in optimizers
        ]
        named_for = (*self._sources, *counts)
        if named_for != self._named_for:
            self._list_all()
            self._named_for = named_for
        return self._names

    def refresh(self) -> None:
        """List the tensors again at the next step, because a module has new buffers."""
        self._named_for = ()

    def tensors(self) -> list[torch.Tensor]:
        """See ``Watchlist``."""
        if self._named_for is None:
            self.names()
        present = [
            _NOTHING if key not in owned or (tensor := owned[key]) is None else tensor
            for owned, key in self._slots
        ]
        present += self._fixed
        for source in self._others:
            present += [_local(tensor) for _, tensor in _of(source)]
        return present

    def _list_all(self) -> None:
        names: list[str] = []
        fixed: dict[str, torch.Tensor] = {}
        self._slots = []
        self._others = []
        declared: set[str] = set()
        for source in self._sources.values():
            if isinstance(source, ModuleSource):
                for name, owned, key, tensor in source.slots():
                    if owned is None:
                        fixed[f"{source.name}/{name}"] = _local(tensor)
                    else:
                        names.append(f"{source.name}/{name}")
                        self._slots.append((owned, key))
            elif isinstance(source, OptimizerSource) or (
                isinstance(source, TensorsSource) and source.shared and source.advanced_by_optimizer
            ):
                self._others.append(source)
            if isinstance(source, OptimizerSource) and self.has_callables:
                fixed |= {
                    f"{source.name}/parameter {i}": _local(parameter)
                    for i, parameter in enumerate(source.stepped())
                }
            if isinstance(source, ModuleSource | TensorsSource) and source.advanced_by_optimizer:
                declared.add(source.name)
        self._fixed = list(fixed.values())
        names += fixed
        self._named_for = ()  # ``_with_kinds`` calls ``tensors``, which must not list again.
        stateful = [f"{source.name}/{name}" for source in self._others for name, _ in _of(source)]
        self._names = self._with_kinds(names + stateful, declared)

    def _with_kinds(self, names: Sequence[str], declared: set[str]) -> list[tuple[str, Kind]]:
        stepped: set[int] = set()
        optimizers: set[str] = set()
        for source in self._sources.values():
            if isinstance(source, OptimizerSource):
                stepped |= {_storage(parameter) for parameter in source.stepped()}
                optimizers.add(source.name)
        kept = {_storage(tensor) for tensor in self.kept()}

        def kind(name: str, tensor: torch.Tensor) -> Kind:
            storage = _storage(tensor)
            source = name.partition("/")[0]
            if storage in stepped or source in optimizers:
                return Kind.STEPPED
            if storage in kept:
                return Kind.REDUCED
            return Kind.ADVANCED if source in declared else Kind.CONSTANT

        return [(name, kind(name, tensor)) for name, tensor in zip(names, self.tensors(), strict=True)]


def _of(source: TensorsSource | OptimizerSource) -> Iterable[tuple[str, torch.Tensor]]:
    return source.tensors().items() if isinstance(source, TensorsSource) else _some_state(source)


def _some_state(source: OptimizerSource) -> Iterable[tuple[str, torch.Tensor]]:
    for index, group in enumerate(source.optimizer.param_groups):
        state = source.optimizer.state.get(group["params"][0], {}) if group["params"] else {}
        items = state.items() if isinstance(state, dict) else ()  # pyright: ignore[reportUnnecessaryIsInstance]
        tensors = [(str(key), value) for key, value in items if isinstance(value, torch.Tensor)]
        missing = [("", _NOTHING)] * (_STATE_TENSORS - len(tensors))
        for number, (_, tensor) in enumerate((*tensors, *missing)[:_STATE_TENSORS]):
            yield f"state of group {index}/{number}", tensor


def _local(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard or, for a composite tensor, its first component."""
    local = local_of(tensor)
    return local if type(local) is torch.Tensor else (leaves(local) or [_NOTHING])[0]


def _storage(tensor: torch.Tensor) -> int:
    """Return an id that is equal for all tensors that share storage. A tensor without storage gets its own id."""
    local = (leaves(tensor) or [_NOTHING])[0]
    return local.untyped_storage().data_ptr() or id(tensor)
