"""The state registry: everything that a replica needs to be in sync with its peers, by name."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
import xxhash
from torch import nn
from torch.optim import Optimizer

from lighthouse.common.messages import Head
from torchft_plus.core.state.errors import ModifiedInStepError, StateError, UnsupportedStateError
from torchft_plus.core.state.model.allocate import allocate, arrange, fits
from torchft_plus.core.state.model.attributes import ChangedAttributes
from torchft_plus.core.state.model.boundary_source import BoundarySource
from torchft_plus.core.state.model.composite import leaves, local_of
from torchft_plus.core.state.model.extra_source import ExtraStateSource
from torchft_plus.core.state.model.gc_pause import gc_paused
from torchft_plus.core.state.model.load_plan import LoadPlan
from torchft_plus.core.state.model.manifest import Manifest, TensorSpec
from torchft_plus.core.state.model.memory import (
    contiguous_local,
    dtype_name,
    is_expanded,
    local_tensor,
    memory_of,
)
from torchft_plus.core.state.model.module_hooks import ExtraState, find_extra_state
from torchft_plus.core.state.model.movement import (
    DEEP_CHECK_STEPS,
    Movement,
    describe_moves,
    is_deep_check_step,
)
from torchft_plus.core.state.model.probing import following, is_saved_directly
from torchft_plus.core.state.model.saved_source import SavedSource
from torchft_plus.core.state.model.snapshot import Snapshot, manifest_order
from torchft_plus.core.state.model.sources import (
    CapturedTensor,
    ModuleSource,
    OptimizerSource,
    StateDictSource,
    StateSource,
    TensorsSource,
    ValuesSource,
)
from torchft_plus.core.state.model.values import Json, canonical
from torchft_plus.core.state.model.watchlist import RegisteredTensors

# A manifest can make the joiner allocate memory (for optimizer state). The donor's state may be at most this multiple
# of the joiner's own, plus the floor.
_MAX_GROWTH = 32
_MAX_GROWTH_FLOOR_BYTES = 64 << 20

_KeptBuffers = dict[tuple[int, torch.Size], tuple[torch.Tensor, torch.Tensor]]
"""Each buffer that a forward changes and its copy from the step boundary, by the buffer's address and shape."""


class StateRegistry:
    """Track the state of one rank that a recovering replica must receive from its peers.

    Use the Manager's registry, ``manager.state``. A replica that joins or restarts (a *joiner*) fetches everything
    registered here from an up-to-date replica (a *donor*). State that must be identical on all replicas (*shared*
    state) is also covered by ``digest``. Each registration needs a unique name of 1 to 200 printable characters
    without ``/``.

    Register modules after they are sharded, moved to their device and materialized, and before the first forward.

    The registry takes its references once, at registration. It reads them on the training thread at step
    boundaries, and on the fetch thread while this replica is catching up and not computing. The ``state_dict()`` of
    a module or an optimizer is called only if it is overridden or has hooks, and must then not run a collective.

    Tensors may be DTensors, sparse, or subclasses with ``__tensor_flatten__``, such as torchao's. Aliases and views
    of registered tensors stay aliases and views. Partial overlaps and Python attributes are lost.

    Args:
        shard: The part of the model that this rank holds, for example ``"rank 1 of 4"``. Ranks of different
            replicas exchange state only if their values are equal.
        growth_floor_bytes: A donor's state is rejected if it is larger than 32 times the state registered here plus
            this many bytes. None disables the limit.
        kept_buffers: Returns the buffers that are reduced or rolled back with the step.
        kept_at_boundary: Returns the buffers that a forward changes, each paired with a copy taken before the step.

    Example::

        manager.state.register_module("model", model)
        manager.state.register_optimizer("optimizer", optimizer)

        progress = {"tokens": 0}
        manager.state.register_values("progress", progress.copy, progress.update)
    """

    def __init__(
        self,
        shard: str = "",
        growth_floor_bytes: int | None = _MAX_GROWTH_FLOOR_BYTES,
        *,
        kept_buffers: Callable[[], Iterable[torch.Tensor]] = tuple,
        kept_at_boundary: Callable[[], Iterable[tuple[torch.Tensor, torch.Tensor]]] = tuple,
    ) -> None:
        self._shard = shard
        self._growth_floor_bytes = growth_floor_bytes
        self._sources: dict[str, StateSource] = {}

        # Guards changes to the next two fields, which the fetch thread and the training thread share.
        self._changed = threading.Condition()
        # False from ``begin_load`` until ``apply_tensors``, even if the fetch fails: the tensors may then hold a
        # mixture of this rank's bytes and the donor's.
        self._holds_state = True
        # The manifest of the last ``begin_load``. Invariant: None exactly if ``_holds_state`` is True.
        self._loading: Manifest | None = None
        # The last load plan, until ``apply_tensors`` applies a plan or ``plan_load`` starts to make another.
        self._plan: LoadPlan | None = None
        # The tensors of the last load plan that are received into newly allocated memory rather than in place.
        self._allocated: set[str] = set()
        # The tensors that the training loop has written to during a fetch. Later fetches receive them into separate
        # memory. The set only grows.
        self._received_separately: set[str] = set()
        # The reason that ``tear`` was given. It is never cleared.
        self._torn: str | None = None

        # The number of calls of ``check`` since the last registration.
        self._checks = 0
        self._on_check: Callable[[Iterable[torch.Tensor]], object] = lambda tensors: None
        # Dtype and shape, at the first of those calls, of the tensors that a joiner must create itself.
        self._at_start: dict[str, str] = {}

        self._attributes = ChangedAttributes()
        self.steps_are_collective = False
        """Set to True if an optimizer step communicates within the group. A joiner's ranks then replay in lockstep."""
        self.watchlist = RegisteredTensors(self._sources, kept_buffers)
        self.movement = Movement(self.watchlist)
        """Tracks tensors that change outside the steps of wrapped optimizers."""
        self.kept_at_boundary = kept_at_boundary
        self.on_manifest: Callable[[], object] = lambda: None
        """Called on the fetch thread when a fetch has received a compatible manifest."""

    # --- registration ---

    def register_module(
        self,
        name: str,
        module: nn.Module,
        local_buffers: Sequence[str] = (),
        *,
        advanced_by_optimizer: bool = False,
    ) -> None:
        """Register the contents of ``module.state_dict()``: parameters, persistent buffers, extra state and hook entries.

        For DTensors, the local shards are registered. A joiner also receives the ``requires_grad`` flags, modes and scalar
        attributes that have changed since training began.

        Parameters and persistent buffers are received in place, including buffers that a forward creates or resizes.
        A module can add state with ``get_extra_state``, by overriding ``state_dict`` or ``_save_to_state_dict``, or
        by state-dict hooks. These *extra entries* are copied at the start of each step, and loaded by the module's
        own code.

        - Once an extra entry changes, a joiner downloads the whole state while the others wait, because a replay
          would not advance it. Entries that are computed from parameters and buffers alone do not count.
        - Under DiLoCo and LocalSGD all extra entries are local.
        - Hooks that have added nothing so far are called only after steps 1 to 4 and after steps whose number is a
          power of two, so an entry that first appears in between is missed until then.

        Args:
            name: Unique name, used as the prefix of the tensor names.
            module: The module. It must not be lazy or on the meta device.
            local_buffers: Names of persistent buffers and keys of extra state that may differ between replicas,
                such as unreduced BatchNorm statistics or fp8 scales. A joiner receives them, but the digest
                excludes them.
            advanced_by_optimizer: Set to True if no optimizer steps the module and a hook of a wrapped optimizer
                updates it, as with an average of the weights. A joiner runs the hook when it replays recorded
                steps.

        Raises:
            StateError: The name is invalid or in use, ``local_buffers`` has an unknown name, or a tensor cannot be
                sent.

        Example::

            manager.state.register_module("ema", ema_model, advanced_by_optimizer=True)
        """
        holders = dict(find_extra_state(module))
        # The names in ``local_buffers`` that are keys of extra state. All others must be buffers.
        local: set[str] = set()
        if local_buffers:
            extra_keys = {prefix + key for prefix, holder in holders.items() for key in holder.get()}
            local = extra_keys & set(local_buffers)
        buffers = [buffer for buffer in local_buffers if buffer not in local]
        sources: list[StateSource] = [
            ModuleSource(name, module, buffers, advanced_by_optimizer=advanced_by_optimizer)
        ]
        if holders:
            sources.append(
                ExtraStateSource(f"{name}.state_dict", holders, lambda key: key not in local, shared=True)
            )
        if local:
            sources.append(
                ExtraStateSource(f"{name}.local state_dict", holders, local.__contains__, shared=False)
            )
        self._add(*sources)
        self._attributes.modules.watch(module)

    def register_extra_state(self, name: str, module: nn.Module, *, shared: bool = True) -> None:
        """Register only the entries of ``module.state_dict()`` that are neither parameters nor buffers.

        There are none unless a submodule defines extra state, overrides ``state_dict`` or has hooks for it. Changed
        attributes are received as with ``register_module``.

        Args:
            name: Unique name for this state.
            module: The module.
            shared: Whether the state is identical on all replicas. False excludes it from the digest.

        Raises:
            StateError: The name is invalid or in use, or an entry cannot be sent.
        """
        holders: dict[str, ExtraState] = dict(find_extra_state(module))
        if holders:
            self._add(ExtraStateSource(name, holders, lambda _: True, shared=shared))
        self._attributes.modules.watch(module)

    def register_optimizer(self, name: str, optimizer: Optimizer) -> None:
        """Register the state and the parameter group options of an optimizer.

        Parameters are identified by their index. Optimizers that ``optimizer`` wraps are included, and so is its
        ``state_dict()`` if that is overridden or has hooks.

        Wrapped optimizers are found among its attributes, as with ``ZeroRedundancyOptimizer``, SAM and Lookahead. A
        joiner passes the result of a custom ``state_dict()`` to ``load_state_dict``. Tensors keep their dtype, and
        other attributes are not transferred.

        Args:
            name: Unique name, used as the prefix of the tensor names.
            optimizer: Any ``torch.optim.Optimizer``.

        Raises:
            StateError: The name is invalid or in use, or the optimizer holds something that is neither a tensor nor
                a plain value.
        """
        self._add(OptimizerSource(name, optimizer))

    def register_values(
        self, name: str, get: Callable[[], object], set: Callable[[Any], object], *, shared: bool = True
    ) -> None:
        """Register plain values, such as a scheduler's state, data positions or counters.

        A joiner receives these values before the tensors. From then on it updates them itself, because its training
        loop keeps running every step while it catches up (see ``CatchUp``).

        Args:
            name: Unique name for this state.
            get: Returns the values as of the last step boundary: plain values (docs/api.md lists the types) and
                tensors of at most 16 KiB.
            set: Called on a joiner with what ``get`` returned on the donor.
            shared: Whether the values are identical on all replicas. False excludes them from the digest.

        Raises:
            StateError: The name is invalid or in use, or ``get`` returns an unsupported value.

        Example::

            manager.state.register_values("scheduler", scheduler.state_dict, scheduler.load_state_dict)
        """
        self._add(ValuesSource(name, get, set, shared=shared))

    def register_tensors(
        self,
        name: str,
        get: Callable[[], Mapping[str, torch.Tensor]],
        *,
        shared: bool = True,
        changes_in_forward: bool = False,
        advanced_by_optimizer: bool = False,
    ) -> None:
        """Register named tensors that belong to neither a module nor an optimizer.

        Args:
            name: Unique name, used as the prefix of the tensor names.
            get: Returns the tensors by name. Names, shapes and dtypes must not change between calls.
            shared: Whether the tensors are identical on all replicas. False excludes them from the digest.
            changes_in_forward: Set to True if the tensors change between the step boundary and the optimizer's step
                (between ``StateServer.publish`` and ``before_update``). A donor then copies them immediately.
            advanced_by_optimizer: Set to True if the tensors change only in the steps and hooks of wrapped
                optimizers, so that replaying recorded steps brings them up to date.

        Raises:
            StateError: The name is invalid or in use, or a tensor cannot be sent.

        Example::

            manager.state.register_tensors("codebook", lambda: {"centroids": centroids})
        """
        self._add(
            TensorsSource(
                name,
                get,
                shared=shared,
                changes_in_forward=changes_in_forward,
                advanced_by_optimizer=advanced_by_optimizer,
            )
        )

    def register_state_dict(
        self,
        name: str,
        save: Callable[[], object],
        load: Callable[[Any], object],
        *,
        changes_in_forward: bool = False,
        shared: bool = True,
        local: Callable[[], Iterable[torch.Tensor]] = tuple,
    ) -> None:
        """Register a nested dict of tensors and plain values through save and load functions, as in torchft.

        Args:
            name: Unique name, used as the prefix of the tensor names.
            save: Returns the nested dict. Must not run collectives.
            load: Called on the training thread with the donor's dict, once all of it has arrived. Tensors that
                ``save`` returns on the joiner with the same shape, dtype and layout may have been received in
                place.
            changes_in_forward: See ``register_tensors``.
            shared: Whether the state is identical on all replicas. False excludes it from the digest.
            local: Returns tensors of the dict to exclude from the digest even if ``shared`` is True.

        Raises:
            StateError: The name is invalid or in use, or the dict holds something that is neither a tensor nor a
                plain value.

        Example::

            manager.state.register_state_dict("averager", averager.state_dict, averager.load_state_dict)
        """
        self._add(
            StateDictSource(
                name, save, load, changes_in_forward=changes_in_forward, shared=shared, local=local
            )
        )

    def _add(self, *sources: StateSource) -> None:
        """Register all of ``sources``, or none if one of them is invalid."""
        for source in sources:
            self._check_name(source.name)
            source.scope.tensors = self._parameters
            source.scope.registering = True
            source.capture()  # fail now if the state could not be sent later
            source.scope.registering = False
        self._checks = 0
        self._sources.update((source.name, source) for source in sources)
        self.movement.copied += [
            source
            for source in sources
            if isinstance(source, ExtraStateSource | BoundarySource | SavedSource)
        ]

    def _check_name(self, name: str) -> None:
        is_valid = bool(name) and "/" not in name and name.isprintable() and len(name) <= 200
        if not is_valid:
            raise StateError(
                f"{name[:80]!r} cannot be the name of registered state: "
                'use 1 to 200 printable characters without "/"'
            )
        if name in self._sources:
            raise StateError(f"state named {name!r} is registered already: choose another name")

    def _parameters(self) -> Iterator[torch.Tensor]:
        """Yield tensors that show this rank's devices and meshes. Under ZeRO-3, only plain tensors are registered."""
        for source in self._sources.values():
            if isinstance(source, OptimizerSource):
                yield from source.stepped()
            elif isinstance(source, ModuleSource):
                yield from (parameter for _, parameter in source.parameters())
        for source in self._sources.values():
            if isinstance(source, TensorsSource):
                yield from source.tensors().values()

    def check(self, step: int) -> None:
        """Verify that lazily created state can be sent. Call at the step boundaries of a group that is in sync.

        The check runs at the first few boundaries of this process, and after steps whose number is a power of two.

        Args:
            step: The number of committed steps.

        Raises:
            UnsupportedStateError: A restarted group could not receive the state.
        """
        self._checks += 1
        due = is_deep_check_step(step)
        if not due and self._checks > DEEP_CHECK_STEPS:
            return
        for source in self._sources.values():
            if isinstance(source, ExtraStateSource):
                source.step_ends()
                if due:
                    source.look_for_entries()
        entries = self.snapshot().entries
        self.watchlist.refresh()
        self._on_check(entry.local for _, entry in entries)
        self._check_fixed_tensors(entries)

    def _check_fixed_tensors(self, entries: Iterable[tuple[str, CapturedTensor]]) -> None:
        """Raise UnsupportedStateError if a tensor that a joiner must create itself differs from the first check's."""
        now = {
            name: f"{dtype_name(entry.local.dtype)}{list(entry.local.shape)}"
            for name, entry in entries
            if not self._source_of(name).can_replace(name)
        }
        if self._checks == 1:
            self._at_start = now
        if now == self._at_start:
            return
        for name in sorted(now.keys() | self._at_start.keys()):
            if now.get(name) != self._at_start.get(name):
                raise UnsupportedStateError(
                    f"tensor {name!r} was {self._at_start.get(name, 'missing')} before the first step and is "
                    f"{now.get(name, 'missing')} now, so a restarted group could not receive it: create it before "
                    "the first step, or register it with register_state_dict"
                )

    # --- reading the state, as a donor does ---

    def snapshot(self) -> Snapshot:
        """Return references to all tensors and copies of all plain values.

        Raises:
            StateError: The registered state now holds something that cannot be sent.
        """
        return replace(self._snapshot(self._sources), attributes=self._attributes.capture())

    def snapshot_of_boundary(self, *, for_save: bool = False) -> Snapshot:
        """Return a snapshot of the state as it was when the current step began.

        Buffers always come from the copies kept for rollback, because BatchNorm updates them without advancing
        their version counter. Tensors that were ever seen modified within a step are marked to be copied
        immediately.

        Args:
            for_save: Leave out the sources that are kept only for joiners.

        Raises:
            ModifiedInStepError: A tensor has changed since the boundary, and there is no copy of its earlier value.
            StateError: See ``snapshot``.
        """
        sources = {
            name: source
            for name, source in self._sources.items()
            if not (for_save and source.is_kept_for_joiners)
        }
        snapshot = self._snapshot(sources, of_boundary=True)
        snapshot = replace(snapshot, attributes=self._attributes.capture(of_boundary=True))
        moved = self.movement.moved_within_step()
        kept = {(tensor.data_ptr(), tensor.shape): (tensor, copy) for tensor, copy in self.kept_at_boundary()}
        if not (kept or moved or self.movement.within_step):
            return snapshot
        unseen = dict(kept)  # The kept buffers that are no entry of the snapshot.
        modified = set(moved)  # The tensors whose value at the boundary is lost.
        entries: list[tuple[str, CapturedTensor]] = []
        for name, entry in snapshot.entries:
            key = (entry.local.data_ptr(), entry.local.shape)
            is_kept = key in kept
            if is_kept:
                unseen.pop(key, None)
                _, copy = kept[key]
                entry = replace(entry, local=local_tensor(copy, name))
            if is_kept or not entry.shared:
                modified.discard(name)
            if is_kept or name in self.movement.within_step:
                entry = replace(entry, changes_in_forward=True)
            entries.append((name, entry))
        if self.watchlist.has_callables:
            # A save function may have returned a copy of a buffer, which the loop above cannot recognize.
            unseen_has_changed = not all(torch.equal(buffer, copy) for buffer, copy in unseen.values())
            if unseen_has_changed or self._has_copied_buffer(snapshot, kept):
                modified.add("a buffer")
        else:
            modified &= {name for name, _ in entries}
        if modified:
            raise ModifiedInStepError(
                f"tensor {min(modified)!r} was changed within the step, after the step boundary that this version belongs to"
            )
        return replace(snapshot, entries=tuple(entries))

    def _has_copied_buffer(self, snapshot: Snapshot, kept: _KeptBuffers) -> bool:
        """Return whether a save function has returned a copy of a changed buffer that is also registered directly."""
        saved = [
            entry.local
            for name, entry in snapshot.entries
            if entry.shared
            and isinstance(self._sources.get(name.partition("/")[0]), StateDictSource)
            and (entry.local.data_ptr(), entry.local.shape) not in kept
        ]
        return any(
            not torch.equal(now, before) and torch.equal(tensor.to(now.device), now)
            for now, before in kept.values()
            for tensor in saved
            if (tensor.shape, tensor.dtype) == (now.shape, now.dtype)
        )

    def _snapshot_for_fetch(self) -> Snapshot:
        """Return the state that a fetch may write to, without that which is safe to read only between steps."""
        return self._snapshot(
            {name: source for name, source in self._sources.items() if source.is_read_by_fetch}
        )

    @staticmethod
    def _snapshot(sources: Mapping[str, StateSource], of_boundary: bool = False) -> Snapshot:
        entries: dict[str, CapturedTensor] = {}
        values: dict[str, Json] = {}
        trees: dict[str, Json] = {}
        for name, source in sources.items():
            captured = source.capture_boundary() if of_boundary else source.capture()
            entries |= captured.entries
            if captured.values is not None:
                values[name] = captured.values
            if captured.tree is not None:
                trees[name] = captured.tree
        return Snapshot(tuple(sorted(entries.items(), key=manifest_order)), values, trees)

    def signature(self) -> dict[str, str]:
        """Return the settings that must match across replicas, such as each optimizer's ``fused`` flag."""
        fields = {"shard": self._shard, "torch": torch.__version__.partition("+")[0]}
        for source in self._sources.values():
            fields |= source.signature()
        return fields

    def digest(self) -> str:
        """Return the hex xxh3_128 of all shared state: tensor names, dtypes, shapes and bytes, and plain values.

        Raises:
            StateError: A fetch has begun and has not been applied, or ``tear`` was called.
        """
        if self._torn is not None:
            raise StateError(f"the state cannot be digested: {self._torn}")
        if not self._holds_state:
            raise StateError("the state cannot be digested while a fetch is in progress")
        snapshot = self.snapshot()
        state = xxhash.xxh3_128()
        for name, entry in snapshot.entries:
            if entry.shared:
                state.update(f"{name}\0{dtype_name(entry.local.dtype)}\0{list(entry.local.shape)}\0".encode())
                state.update(memory_of(contiguous_local(entry.local, name).cpu()))
        shared = {name for name, source in self._sources.items() if source.shared}
        for part in (snapshot.values, snapshot.trees):
            state.update(canonical({name: value for name, value in part.items() if name in shared}).encode())
        return state.hexdigest()

    # --- loading a donor's state, in the order of the calls ---

    @gc_paused()
    def plan_load(self, manifest: Manifest) -> LoadPlan:
        """Validate a donor's manifest against the registered state, and find or allocate memory for its tensors.

        The registered state is not modified. Call on the fetch thread, while this rank is not computing.

        Raises:
            StateError: Names, shapes, dtypes or signatures differ, or the donor's state exceeds the size limit.
        """
        mismatch = describe_mismatch(self.signature(), manifest.signature)
        if mismatch is not None:
            raise StateError(mismatch)
        snapshot = self._snapshot_for_fetch()
        own = dict(snapshot.entries)
        self._check_growth(manifest, sum(entry.local.nbytes for entry in own.values()))
        reusable = _reusable(snapshot, manifest)
        self._plan = None  # A GPU may not have room for the memory of two plans.
        targets, allocated = self._find_targets(manifest, own, reusable)
        self._check_complete(own.keys() - {spec.name for spec in manifest.tensors}, manifest)
        plan = LoadPlan(manifest, targets, {name: entry.local for name, entry in own.items()})
        self._plan = plan
        self._allocated = allocated
        return plan

    def _check_growth(self, manifest: Manifest, held_bytes: int) -> None:
        floor = self._growth_floor_bytes
        if floor is not None and manifest.size_bytes > _MAX_GROWTH * held_bytes + floor:
            raise StateError(
                f"the donor's state has {manifest.size_bytes} bytes, more than {_MAX_GROWTH} times the {held_bytes} bytes "
                "registered here"
            )

    def _find_targets(
        self, manifest: Manifest, own: Mapping[str, CapturedTensor], reusable: set[str]
    ) -> tuple[list[torch.Tensor], set[str]]:
        """Return the tensor that receives each of the manifest's, and the names of those that are newly allocated."""
        targets: list[torch.Tensor] = []
        allocated: set[str] = set()
        for spec in manifest.tensors:
            source = self._sources.get(spec.name.partition("/")[0])
            if source is None:
                raise StateError(f"the donor has a tensor {spec.name!r} that is not registered here")
            entry = own.get(spec.name)
            if source.has_tree and spec.name not in reusable:
                # The donor's tree determines the layout, so a tensor with another one is of no use.
                entry = None
            target = source.target(spec, entry)
            is_in_place = entry is not None and target is entry.tensor
            if is_in_place and spec.name in self._received_separately:
                target = allocate(spec, [target])
                is_in_place = False
            if not is_in_place:
                allocated.add(spec.name)
            targets.append(target)
        return targets, allocated

    def _check_complete(self, missing: Iterable[str], manifest: Manifest) -> None:
        """Raise StateError if the donor lacks state that is registered here, or has values or trees that are not."""
        for name in sorted(missing):
            if not self._source_of(name).can_replace(name):
                raise StateError(f"tensor {name!r} is registered here but the donor does not have it")
        for name, source in self._sources.items():
            if isinstance(source, OptimizerSource | ValuesSource) and name not in manifest.values:
                raise StateError(f"the donor has no plain values for {name!r}, which is registered here")
            if source.has_tree and not source.is_optional and name not in manifest.trees:
                raise StateError(f"the donor has no state for {name!r}, which is registered here")
        for name in [*manifest.values, *manifest.trees]:
            if name not in self._sources:
                raise StateError(f"the donor has state named {name[:80]!r}, which is not registered here")

    def begin_load(self, manifest: Manifest) -> None:
        """Mark the state as inconsistent until ``apply_tensors``. ``fetch_state`` calls this before it writes any byte."""
        with self._changed:
            self._holds_state = False
            self._loading = manifest
            self._changed.notify_all()
        self.on_manifest()

    def wait_for_manifest(self, head: Head, timeout_ms: int) -> Manifest | None:
        """Wait until a fetch has received and validated the manifest of ``head``. Safe to call from any thread.

        Returns:
            The manifest, or None if ``timeout_ms`` expires first.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._loading_head() == head, timeout_ms / 1000)
            return self._loading if self._loading_head() == head else None

    def _loading_head(self) -> Head | None:
        return None if self._loading is None else self._loading.head

    def apply_values(self, values: Mapping[str, Json]) -> None:
        """Load the donor's plain values that advance with the step.

        Call on the training thread, when this replica is at the snapshot's head.

        Raises:
            StateError: ``values`` is not in the format that ``snapshot`` produces.
        """
        for name, value in values.items():
            self._sources[name].apply_values(value)

    def overwritten(self) -> list[str]:
        """Return the names of tensors that were modified since the current or finished fetch began to write to them.

        Fetches that start after this call receive those tensors into separate memory.
        """
        names = [] if self._plan is None else self._plan.overwritten()
        self._received_separately.update(names)
        return names

    @gc_paused()
    def apply_tensors(self, plan: LoadPlan) -> None:
        """Load the tensors and trees of a complete, verified snapshot. Call on the training thread.

        Raises:
            StateError: The plan is incomplete, or a tree is not in the format that ``snapshot`` produces.
        """
        tensors = plan.complete_tensors()
        specs = {spec.name: spec for spec in plan.manifest.tensors}
        own = dict(self._snapshot_for_fetch().entries)
        # The newly allocated tensors that ``arrange`` has yet to give the donor's layout.
        unarranged = specs.keys() & self._allocated
        self._update_own_tensors(own, specs, tensors, unarranged)

        def tensor(name: str) -> torch.Tensor:
            if name not in tensors:
                raise StateError(f"the donor's state refers to tensor {name[:80]!r}, which it did not send")
            if name in unarranged:
                unarranged.remove(name)
                tensors[name] = arrange(specs[name], tensors[name], tensor)
            return tensors[name]

        for name in [name for name in unarranged if not self._source_of(name).has_tree]:
            self._source_of(name).replace(name, tensor(name))
        # Trees come last: the code that loads them may read parameters and buffers.
        # Optimizers come last of all: a script's callable may use ``load_state_dict``, which casts and copies their state.
        trees = plan.manifest.trees
        for name in sorted(trees, key=lambda name: isinstance(self._sources[name], OptimizerSource)):
            self._sources[name].apply_tree(trees[name], tensor)
        self.watchlist.refresh()
        with self._changed:
            self._holds_state = True
            self._loading = None
            self._plan = None

    def _update_own_tensors(
        self,
        own: Mapping[str, CapturedTensor],
        specs: Mapping[str, TensorSpec],
        tensors: dict[str, torch.Tensor],
        unarranged: set[str],
    ) -> None:
        """Copy received tensors into this rank's own where they fit, and remove own tensors that the donor lacks.

        An own tensor that is updated takes the received one's place in ``tensors``, and leaves ``unarranged``. Sources
        with a tree are skipped, because they load their tensors themselves.
        """
        for name, entry in own.items():
            if tensors.get(name) is entry.tensor and name not in unarranged:
                continue  # It was received in place.
            source = self._source_of(name)
            if source.has_tree:
                continue
            if name not in specs:
                source.replace(name, None)
            elif fits(entry.local, specs[name]):
                if tensors[name] is not entry.tensor:
                    with torch.no_grad():
                        entry.local.copy_(local_of(tensors[name]))
                tensors[name] = entry.tensor
                unarranged.discard(name)

    # --- whether the state is consistent ---

    @property
    def holds_state(self) -> bool:
        """Whether the state is consistent. False from the start of a fetch until it is applied, and after ``tear``."""
        return self._holds_state and self._torn is None

    def tear(self, why: str) -> None:
        """Mark the state as partially updated. It then has no digest and is not served to joiners.

        Args:
            why: The reason, for error messages.
        """
        self._torn = why

    # --- what is registered ---

    @property
    def sources(self) -> Mapping[str, StateSource]:
        """The registered sources, by name."""
        return self._sources

    def _source_of(self, tensor_name: str) -> StateSource:
        return self._sources[tensor_name.partition("/")[0]]

    def holds(self, owner: object) -> bool:
        """Return whether registered functions save ``owner`` (a scheduler, say), or values that follow its numbers."""
        sources = self._sources.values()
        numbers = cast("dict[str, Any]", owner if isinstance(owner, dict) else getattr(owner, "__dict__", {}))
        return is_saved_directly(sources, owner) or bool(following(sources, [numbers]))

    def optimizers(self) -> list[Optimizer]:
        """Return the registered optimizers."""
        return [source.optimizer for source in self._sources.values() if isinstance(source, OptimizerSource)]

    def size_bytes(self) -> int:
        """Return the total size of this rank's registered tensors, in bytes."""
        return sum(entry.local.numel() * entry.local.element_size() for _, entry in self.snapshot().entries)

    def gradient_bytes(self) -> int:
        """Return the size in bytes of one step's gradients for all registered optimizers, which catch-up stores per step."""
        sources = self._sources.values()
        return sum(source.gradient_bytes() for source in sources if isinstance(source, OptimizerSource))

    def missing(self, tensors: Iterable[tuple[str, torch.Tensor]]) -> list[str]:
        """Return the names of the ``tensors`` that share no storage with a registered tensor, so a joiner would lack them."""
        held = {entry.local.untyped_storage().data_ptr() for _, entry in self.snapshot().entries}
        locals_ = [(name, leaf) for name, tensor in tensors for leaf in leaves(tensor)[:1]]
        return [
            name
            for name, local in locals_
            if local.numel() and local.untyped_storage().data_ptr() not in held
        ]

    def expanded(self) -> str | None:
        """Return the name of an expanded tensor, which a fetch cannot write to in place, or None if there is none."""
        in_place = (source for source in self._sources.values() if not source.has_tree)
        entries = (pair for source in in_place for pair in source.capture().entries.items())
        return next((name for name, entry in entries if is_expanded(entry.local)), None)

    def obstacles_to_catch_up(self) -> tuple[str, ...]:
        """Return a message for each part of the state that replay would not update. Empty if catch-up is safe."""
        obstacles = [source.obstacle_to_catch_up() for source in self._sources.values()]
        named = tuple(obstacle for obstacle in obstacles if obstacle is not None)
        return named + describe_moves(self.movement.outside)


def register_for_script(state: StateRegistry, name: str, owner: Any) -> None:
    """Register the ``state_dict`` of a scheduler or scaler. It does no harm if the script's functions save it too."""
    state.register_values(name, owner.state_dict, owner.load_state_dict)
    state.sources[name].owner = owner


def register_source(state: StateRegistry, source: StateSource) -> None:
    """Register a front end's own kind of source. Raises StateError, like the ``register_`` methods."""
    state._add(source)  # pyright: ignore[reportPrivateUsage]


def attributes_of(state: StateRegistry) -> ChangedAttributes:
    """Return the part of ``state`` that follows the attributes of its modules."""
    return state._attributes  # pyright: ignore[reportPrivateUsage]


def follow_checks(state: StateRegistry, on_check: Callable[[Iterable[torch.Tensor]], object]) -> None:
    """Pass the tensors that each ``check`` finds to ``on_check``, which then needs no snapshot of its own."""
    state._on_check = on_check  # pyright: ignore[reportPrivateUsage]


def _reusable(own: Snapshot, manifest: Manifest) -> set[str]:
    """Return the names of the tensors that, like their bases, have the same memory layout here as on the donor."""
    if not own.trees or not any(name.partition("/")[0] in own.trees for name, _ in own.entries):
        return set()  # This is the usual case: a new process has no optimizer state.
    theirs = {spec.name: spec for spec in manifest.tensors}
    alike = {
        spec.name: spec
        for spec in own.specs()
        if spec.name in theirs and _memory(spec) == _memory(theirs[spec.name])
    }
    alike = {name: spec for name, spec in alike.items() if 0 not in (spec.strides or ())}
    return {name for name, spec in alike.items() if spec.view_of is None or spec.view_of[0] in alike}


def _memory(spec: TensorSpec) -> tuple[object, ...]:
    return spec.dtype, spec.shape, spec.device, spec.strides, spec.view_of, spec.requires_grad


def describe_mismatch(own: Mapping[str, str], other: Mapping[str, str], who: str = "the donor") -> str | None:
    """Return a message that names the first field in which two signatures differ, or None if they are equal."""
    for field in sorted(own.keys() | other.keys()):
        if own.get(field) != other.get(field):
            return (
                f"{field!r} is {str(other.get(field))[:120]!r} at {who} and {own.get(field)!r} here: "
                "all replicas must use the same value"
            )
    return None
