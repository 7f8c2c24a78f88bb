"""What a framework's checkpoint holds of the user's own objects, as state that a joiner receives."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.errors import ModifiedInStepError, StateError
from torchft_plus.core.state.model.composite import local_of, parts_of, version_of
from torchft_plus.core.state.model.copies import written
from torchft_plus.core.state.model.movement import LARGE_TENSORS
from torchft_plus.core.state.model.sources import (
    Captured,
    CapturedTensor,
    ModuleSource,
    StateDictSource,
    StateSource,
    TensorsSource,
)
from torchft_plus.core.state.model.values import (
    MAX_INLINE_TENSOR_BYTES,
    DecodeTensor,
    Json,
    canonical,
    decode,
    encode,
    inline_tensor,
    reference,
)

_SMALL_BYTES = 1 << 20
"""The size up to which tensors are cheap to copy, or to send among plain values."""


class Part(NamedTuple):
    """One object's state."""

    save: Callable[[], object]
    load: Callable[[Any], object]


class SavedSource(StateDictSource):
    """State that the user's code may change anywhere in a step, and that may differ between the groups.

    A joiner gets it as it was when the donor's step began, because it then runs that step's code itself. The sentinel
    does not compare it.

    Args:
        name: Prefix of the tensor names.
        parts: Returns the objects' states by name. Each call may find others.
        registered: The other sources. A tensor that one of them sends is only referred to.
        follows_replay: Whether a joiner runs the user's code for each step that it records. It then gets a small state
            among the plain values, and the check after its replay shows whether stale weights have changed the result.
            Otherwise, and with large tensors, it takes no step before it has the whole state.
        copies_to_host: Whether the copies of large tensors are kept in host memory. That is too slow for every step.
    """

    is_optional = True
    is_read_by_fetch = False
    change = LARGE_TENSORS

    def __init__(
        self,
        name: str,
        parts: Callable[[], Mapping[str, Part]],
        registered: Mapping[str, StateSource],
        *,
        follows_replay: bool,
        copies_to_host: bool = False,
    ) -> None:
        super().__init__(
            name, self._states, self._load_states, changes_in_forward=False, shared=False, local=tuple
        )
        self.callables = ()
        self._parts = parts
        self._registered = registered
        self._follows_replay = follows_replay
        self._copies_to_host = copies_to_host
        self._names_by_memory: dict[tuple[object, ...], str] = {}
        self._indexed: set[str] = set()
        """The sources whose tensors are in ``_names_by_memory``. Some are registered after this one."""
        self._kept: Captured | None = None
        """The state from ``keep`` until ``release``."""
        self._versions: dict[str, int] = {}
        """The versions of the kept tensors that are no copies."""
        self._on_host: dict[str, torch.Tensor] = {}
        """The earlier contents of some of those."""
        self._written: tuple[torch.Event, ...] = ()
        """Complete once the devices have written ``_on_host``."""
        self._moving: set[str] = set()
        """The tensors that were seen to change before a step's commit. ``keep`` copies them."""
        self._is_large = False
        """Whether the state has ever had tensors that cannot be sent among plain values."""
        self.unsendable: dict[str, str] = {}
        """The parts that have held a value which cannot be sent, each with the reason. They are left out from then on."""
        self.lost: dict[str, str] = {}
        """The parts that the last load has not restored, each with the reason."""

    @property
    def has_parts(self) -> bool:
        """Whether any object has such state now."""
        return bool(self._parts())

    @property
    def is_kept(self) -> bool:
        """Whether ``keep`` was called since the last ``release``."""
        return self._kept is not None

    # --- reading ---

    def _states(self) -> dict[str, dict[str, Any]]:
        states: dict[str, Any] = {}
        lost = dict(self.unsendable)
        for name, part in self._parts().items():
            if name in lost:
                continue
            try:
                states[name] = part.save()
            except Exception as error:  # noqa: BLE001 - The stock job may never call it, or only after a step.
                lost[name] = f"saving it raises {error!r}"
        return {"states": states, "lost": lost}

    def read(self) -> Captured:
        """Return the current state. This runs the user's code."""
        self._index_new_sources()
        saved = self._states()
        captured = Captured()
        states: dict[str, Json] = {}
        for name, state in saved["states"].items():
            with_part = Captured(dict(captured.entries))
            names = {id(entry.tensor): tensor_name for tensor_name, entry in captured.entries.items()}
            try:
                path = f"{self.name}/states/{name}"
                states[name] = encode(state, path, partial(self._add, with_part, names), self.scope)
            except StateError as error:
                self.unsendable[name] = str(error)
            else:
                captured = with_part
        captured.tree = {"states": states, "lost": saved["lost"] | self.unsendable}
        self._is_large = self._is_large or not _are_small(captured.entries)
        return captured

    def _index_new_sources(self) -> None:
        for name, source in self._registered.items():
            if name not in self._indexed and isinstance(source, ModuleSource | TensorsSource):
                self._indexed.add(name)
                entries = source.capture().entries
                self._names_by_memory |= {_memory_of(entry.tensor): key for key, entry in entries.items()}

    def _add(self, captured: Captured, names: dict[int, str], path: str, tensor: torch.Tensor) -> Json:
        """Refer to a tensor, and add it unless it is sent anyway."""
        if id(tensor) in names:
            return reference(names[id(tensor)])
        memory = _memory_of(tensor)
        if name := self._names_by_memory.get(memory):
            registered = self._find_registered(name)
            if registered is not None and _memory_of(registered) == memory:
                return reference(name)
        names[id(tensor)] = path
        return captured.add(path, tensor, shared=False)

    def _find_registered(self, name: str) -> torch.Tensor | None:
        source = self._registered.get(name.partition("/")[0])
        return None if source is None else source.find(name)

    def capture(self) -> Captured:
        return self._kept_or_current(self._find_moved() & self._on_host.keys())

    def _kept_or_current(self, from_host: Collection[str]) -> Captured:
        """Return the kept state, with the tensors ``from_host`` on their devices again, or else the current one."""
        if (kept := self._kept) is None:
            return self.read()
        if not from_host:
            return kept
        captured = Captured(dict(kept.entries), tree=kept.tree)
        for event in self._written:
            event.wait()
        for name in from_host:
            captured.copy_tensor(name)
            captured.entries[name].local.copy_(self._on_host[name], non_blocking=True)
        return captured

    def capture_boundary(self) -> Captured:
        if moved := self._find_moved() - self._on_host.keys():
            raise ModifiedInStepError(f"tensor {min(moved)!r} was changed within the step for the first time")
        captured = self._kept_or_current(self._on_host.keys())
        if self._is_among_values:
            return Captured(values=_inlined(captured.tree, captured.entries))
        return captured

    @property
    def _is_among_values(self) -> bool:
        return self._follows_replay and not self._is_large

    def compared_after_replay(self) -> str:
        if not self._follows_replay:
            return ""
        captured = self.capture()
        return canonical(_inlined(captured.tree, captured.entries)) if self._is_among_values else ""

    # --- the step's boundary ---

    def keep(self) -> None:
        """Keep the current state, unless one is kept. Call before the user's code begins a step."""
        if self._kept is not None:
            return
        kept = self.read()
        versions: dict[str, int] = {}
        for name, entry in list(kept.entries.items()):
            is_moving = name in self._moving
            if entry.local.nbytes <= _SMALL_BYTES or (is_moving and not self._copies_to_host):
                kept.copy_tensor(name)
                continue
            versions[name] = _version_of(entry)
            if is_moving:
                self._on_host[name] = entry.local.to("cpu", non_blocking=True, copy=True)
        self._written = written(kept.entries[name].local for name in self._on_host)
        self._versions = versions
        self._kept = kept

    def release(self) -> None:
        """Forget the kept state, because the run has moved on from it."""
        self._find_moved()
        self._kept = None
        self._on_host = {}

    def restore(self) -> None:
        """Load the kept state, if there is one."""
        if self.is_kept:
            kept = self._kept_or_current(self._on_host.keys())
            self.apply_tree(kept.tree, lambda name: kept.entries[name].tensor)

    def _find_moved(self) -> set[str]:
        """Return the kept tensors that have changed since."""
        if (kept := self._kept) is None:
            return set()
        moved = {name for name, then in self._versions.items() if _version_of(kept.entries[name]) != then}
        self._moving |= moved
        return moved

    # --- loading ---

    def apply_values(self, values: Json) -> None:
        if values is not None:
            self.apply_tree(values, _not_sent)

    def apply_tree(self, tree: Json, tensor: DecodeTensor) -> None:
        def own_or_sent(name: str) -> torch.Tensor:
            registered = self._find_registered(name)
            return tensor(name) if registered is None else registered

        self._load_states(decode(tree, self.name, own_or_sent, self.scope))

    def _load_states(self, saved: dict[str, dict[str, Any]]) -> None:
        self.lost = saved["lost"]
        for name, state in saved["states"].items():
            part = self._parts().get(name)
            if part is None:
                self.lost[name] = "it does not exist before the first step"
                continue
            try:
                part.load(state)
            except Exception as error:  # noqa: BLE001 - The policy decides whether the group may go on without it.
                self.lost[name] = f"loading it raises {error!r}"

    # --- what prevents a replay ---

    def obstacle_to_catch_up(self) -> str | None:
        if self._is_among_values or not self.has_parts:
            return None
        return f"{self.name!r} would not follow a replay of recorded steps"

    def has_changed(self) -> bool:
        """See ``Copied``. A joiner may lack the large tensors until it has loaded them, so its donors must tell it."""
        return self._follows_replay and self._is_large

    def step_begins(self) -> None:
        """See ``Copied``. The owner calls ``keep``, because a step may be attempted several times."""

    def step_ends(self) -> None:
        """See ``Copied``. The owner calls ``release``, because a step may have no update."""


def _memory_of(tensor: torch.Tensor) -> tuple[object, ...]:
    """Return what is equal for two tensors only if they show the same bytes in the same way."""
    if parts_of(tensor) is not None or not tensor.numel():
        return (id(tensor),)
    local = local_of(tensor)
    return isinstance(tensor, DTensor), local.data_ptr(), local.dtype, local.shape, local.stride()


def _version_of(entry: CapturedTensor) -> int:
    """Return a number that grows with each write, whether it goes through a DTensor or its shard."""
    return version_of(entry.tensor) + version_of(local_of(entry.tensor))


def _are_small(entries: Mapping[str, CapturedTensor]) -> bool:
    """Return whether these tensors can be sent among plain values, which cannot describe a sharding."""
    if any(isinstance(entry.tensor, DTensor) for entry in entries.values()):
        return False
    sizes = [entry.local.nbytes for entry in entries.values()]
    return max(sizes, default=0) <= MAX_INLINE_TENSOR_BYTES and sum(sizes) <= _SMALL_BYTES


def _inlined(tree: Json, entries: Mapping[str, CapturedTensor]) -> Json:
    """Return ``tree`` with the values of ``entries`` in place of the references to them."""
    if not entries:
        return tree
    if isinstance(tree, list):
        return [_inlined(item, entries) for item in tree]
    if not isinstance(tree, dict):
        return tree
    name = tree.get("name")
    if isinstance(name, str) and name in entries and tree == reference(name):
        return inline_tensor(name, entries[name].local)
    return {key: _inlined(item, entries) for key, item in tree.items()}


def _not_sent(name: str) -> torch.Tensor:
    raise StateError(f"the donor's state refers to tensor {name[:80]!r}, which is not registered here")
