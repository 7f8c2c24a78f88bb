"""The state registry: everything that a replica must hold to be in sync, by name."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import xxhash
from torch import nn
from torch.optim import Optimizer

from lighthouse.common.messages import Head
from torchft_plus.state.errors import DisplacedError, StateError, UnsupportedStateError
from torchft_plus.state.model.allocate import allocate, arrange, fits
from torchft_plus.state.model.composite import leaves, local_of
from torchft_plus.state.model.extra_source import ExtraStateSource
from torchft_plus.state.model.load_plan import LoadPlan
from torchft_plus.state.model.manifest import Manifest, TensorSpec
from torchft_plus.state.model.memory import (
    contiguous_local,
    dtype_name,
    is_expanded,
    local_tensor,
    memory_of,
)
from torchft_plus.state.model.module_hooks import ExtraState, find_extra_state
from torchft_plus.state.model.movement import CLOSE_STEPS, Movement, describe_moves
from torchft_plus.state.model.ownership import refers_to
from torchft_plus.state.model.snapshot import Snapshot, manifest_order
from torchft_plus.state.model.sources import (
    CapturedTensor,
    ModuleSource,
    OptimizerSource,
    Source,
    StateDictSource,
    TensorsSource,
    ValuesSource,
)
from torchft_plus.state.model.values import Json, canonical
from torchft_plus.state.model.watchlist import RegisteredTensors

# A manifest may make the joiner allocate (optimizer state): at most this often what it holds itself, plus a
# floor.
_MAX_GROWTH = 32
_MAX_GROWTH_FLOOR_BYTES = 64 << 20


class StateRegistry:
    """Named tensors and plain values of one rank.

    References are taken once, at registration; they are looked at on the training thread at step boundaries,
    and, while this replica is catching up and computes nothing, on the thread that fetches. The ``state_dict()`` of
    a module or an optimizer is called only if it is overridden or has hooks, and must not run a collective then.

    Register modules after they were sharded, moved and materialised, and before the first forward.

    Args:
        shard: which part of the model this rank holds, for example "rank 1 of 4"; ranks of different replicas
            exchange state only if it is equal.
        growth_floor_bytes: state of a donor that is larger by more than this, and more than 32 times as large as what
            is registered here, is refused; None: no bound.
    """

    def __init__(self, shard: str = "", growth_floor_bytes: int | None = _MAX_GROWTH_FLOOR_BYTES) -> None:
        self._shard = shard
        self._growth_floor_bytes = growth_floor_bytes
        self._sources: dict[str, Source] = {}
        self._holds_state = True
        self._changed = threading.Condition()
        self._loading: Manifest | None = None
        self._plan: LoadPlan | None = None
        self._beside: set[str] = set()
        """Tensors that the training loop writes to while a fetch is under way: received beside the own ones."""
        self._allocated: set[str] = set()
        """Tensors of the last plan that are not received into the own ones."""
        self._checks = 0
        self._at_start: dict[str, str] = {}
        """Dtype and shape, at the first check, of the tensors that a joiner must have by itself."""
        self._torn: str | None = None
        self.steps_are_collective = False
        """Set it if a step of the optimizers talks to other ranks of the group: those of a joiner then replay together."""
        self.watchlist = RegisteredTensors(self._sources)
        self.movement = Movement(self.watchlist)
        """What is found about tensors that move elsewhere than in the steps of wrapped optimizers."""
        self.kept_at_boundary: Callable[[], Iterable[tuple[torch.Tensor, torch.Tensor]]] = tuple
        """Gives buffers that a forward changes, each with a copy of what it was before the step."""
        self.on_manifest: Callable[[], object] = lambda: None
        """Called when a fetch has received a manifest that fits (its thread)."""

    # --- registration ---

    def register_module(
        self,
        name: str,
        module: nn.Module,
        local_buffers: Sequence[str] = (),
        *,
        advanced_by_optimizer: bool = False,
    ) -> None:
        """Register what ``module.state_dict()`` holds: parameters, persistent buffers, extra state and what hooks add.

        Of DTensors the local shards are registered.

        Args:
            name: first part of the tensors' names.
            module: not lazy, not on the meta device.
            local_buffers: names of persistent buffers and keys of extra state that may differ between replicas
                (BatchNorm statistics that are not reduced, fp8 scales): a joiner receives them, the digest leaves them out.
            advanced_by_optimizer: True for a module that no optimizer steps and that a hook of a wrapped optimizer changes
                (an average of the weights): the replay of recorded steps runs the hook.

        Raises:
            StateError: the name is taken, a name of ``local_buffers`` is unknown, or a tensor's memory cannot
                be sent.
        """
        holders = dict(find_extra_state(module))
        local: set[str] = set()
        if local_buffers:
            local = {prefix + key for prefix, one in holders.items() for key in one.get()} & set(
                local_buffers
            )
        buffers = [one for one in local_buffers if one not in local]
        sources: list[Source] = [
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

    def register_extra_state(self, name: str, module: nn.Module, *, shared: bool = True) -> None:
        """Register only what ``module.state_dict()`` holds besides parameters and buffers, if it may hold anything.

        Raises:
            StateError: the name is taken, or an entry cannot be carried.
        """
        holders: dict[str, ExtraState] = dict(find_extra_state(module))
        if holders:
            self._add(ExtraStateSource(name, holders, lambda _: True, shared=shared))

    def register_optimizer(self, name: str, optimizer: Optimizer) -> None:
        """Register the state and the options of any ``torch.optim`` optimizer; parameters are known by their
        index. Optimizers that it wraps are included, and so is its ``state_dict()`` if that is overridden or has hooks.

        Raises:
            StateError: the name is taken or it keeps something that is neither a tensor nor a plain value.
        """
        self._add(OptimizerSource(name, optimizer))

    def register_values(
        self, name: str, get: Callable[[], object], set: Callable[[Any], object], *, shared: bool = True
    ) -> None:
        """Register plain values: a scheduler's ``state_dict`` and ``load_state_dict``, data positions,
        counters.

        A joiner gets them first and then keeps them up to date itself, as the same code of the training loop
        runs in every step also while it is catching up (``CatchUp``).

        Args:
            name: its name.
            get: gives plain values (docs/state.md lists them) and small tensors, as of the last step boundary.
            set: takes what ``get`` gave at the donor.
            shared: False leaves them out of the digest.

        Raises:
            StateError: the name is taken or ``get`` gives something that is not plain.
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
        """Register named tensors of an algorithm.

        Args:
            name: first part of the tensors' names.
            get: gives the tensors; always the same names, shapes and dtypes.
            shared: False leaves them out of the digest.
            changes_in_forward: True if they change between ``StateServer.publish`` and ``before_update``: a
                version then copies them at once.
            advanced_by_optimizer: True if they change in nothing but the steps of wrapped optimizers and the hooks of
                these, so that the replay of recorded steps brings them up to date.

        Raises:
            StateError: the name is taken or a tensor's memory cannot be sent.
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
        """Register a nested dict of tensors and plain values behind torchft's pair of callables.

        Args:
            name: first part of the tensors' names.
            save: gives the nested dict; must not run collectives.
            load: takes the nested dict of the donor, on the training thread, when all of it has arrived.
                Tensors that ``save`` gives at the joiner in the same shape and dtype have been received in
                place.
            changes_in_forward: as in ``register_tensors``.
            shared: False leaves it out of the digest.
            local: gives the tensors in it that are left out all the same.

        Raises:
            StateError: the name is taken or something in it is neither a tensor nor a plain value.
        """
        self._add(
            StateDictSource(
                name, save, load, changes_in_forward=changes_in_forward, shared=shared, local=local
            )
        )

    def _add(self, *sources: Source) -> None:
        for source in sources:
            if (
                not source.name
                or "/" in source.name
                or not source.name.isprintable()
                or len(source.name) > 200
            ):
                raise StateError(
                    f"{source.name[:80]!r} cannot be the name of registered state: "
                    'use 1 to 200 printable characters without "/"'
                )
            if source.name in self._sources:
                raise StateError(f"state named {source.name!r} is registered already: choose another name")
            source.scope.tensors, source.scope.registering = self._parameters, True
            source.capture()  # raises for what could not be sent later
            source.scope.registering = False
        self._checks = 0
        self._sources.update((source.name, source) for source in sources)
        self.movement.copied += [source for source in sources if isinstance(source, ExtraStateSource)]

    def _parameters(self) -> Iterator[torch.Tensor]:
        for source in self._sources.values():
            if isinstance(source, OptimizerSource):
                yield from source.stepped()
            elif isinstance(source, ModuleSource):
                yield from (parameter for _, parameter in source.parameters())

    def check(self, step: int) -> None:
        """At a boundary of an in-sync group: make sure that state which was created lazily can be carried.

        It looks at the first boundaries of this process, and after steps whose number is a power of two.

        Args:
            step: the number of committed steps.

        Raises:
            UnsupportedStateError: a group that comes back could not receive it.
        """
        self._checks += 1
        due = step <= CLOSE_STEPS or step & (step - 1) == 0
        if not due and self._checks > CLOSE_STEPS:
            return
        for source in self._sources.values():
            if isinstance(source, ExtraStateSource):
                source.step_ends()
                if due:
                    source.look_for_entries()
        entries = self.snapshot().entries
        self.watchlist.refresh()
        now = {
            name: f"{dtype_name(entry.local.dtype)}{list(entry.local.shape)}"
            for name, entry in entries
            if not self._source_of(name).can_replace(name)
        }
        if self._checks == 1:
            self._at_start = now
        for name in sorted(now.keys() | self._at_start.keys()) if now != self._at_start else ():
            if now.get(name) != self._at_start.get(name):
                raise UnsupportedStateError(
                    f"tensor {name!r} was {self._at_start.get(name, 'missing')} before the first step and is "
                    f"{now.get(name, 'missing')} now, so a group that comes back could not receive it: create it before "
                    "the first step, or register it with register_state_dict"
                )

    def _source_of(self, tensor_name: str) -> Source:
        return self._sources[tensor_name.partition("/")[0]]

    # --- reading ---

    def holds(self, owner: object) -> bool:
        """True if ``owner`` (a scheduler, say) is registered by plain values or callables of its own, as far as can be seen."""
        return any(refers_to(call, owner) for source in self._sources.values() for call in source.callables)

    @property
    def sources(self) -> Mapping[str, Source]:
        """What is registered, by name."""
        return self._sources

    @property
    def holds_state(self) -> bool:
        """False while the memory is a mixture: from the first byte of a fetch until its result is applied, and after
        ``tear``."""
        return self._holds_state and self._torn is None

    def tear(self, why: str) -> None:
        """The state was left half changed: there is no digest of it any more, and nobody is given it.

        Args:
            why: one sentence.
        """
        self._torn = why

    def expanded(self) -> str | None:
        """The name of a tensor that a fetch would have to write into, and cannot; None if there is none."""
        in_place = (source for source in self._sources.values() if not source.has_tree)
        entries = (pair for source in in_place for pair in source.capture().entries.items())
        return next((name for name, entry in entries if is_expanded(entry.local)), None)

    def snapshot(self) -> Snapshot:
        """References to all tensors and copies of all plain values, at this moment.

        Raises:
            StateError: something registered has become what could not have been registered.
        """
        return self._snapshot(self._sources)

    def _own(self) -> Snapshot:
        """Return what a fetch may write into. Extra state is left out: asking for it is safe only between two steps."""
        sources = self._sources.items()
        return self._snapshot({name: one for name, one in sources if not isinstance(one, ExtraStateSource)})

    @staticmethod
    def _snapshot(sources: Mapping[str, Source]) -> Snapshot:
        entries: dict[str, CapturedTensor] = {}
        values: dict[str, Json] = {}
        trees: dict[str, Json] = {}
        for name, source in sources.items():
            captured = source.capture()
            entries |= captured.entries
            if captured.values is not None:
                values[name] = captured.values
            if captured.tree is not None:
                trees[name] = captured.tree
        return Snapshot(tuple(sorted(entries.items(), key=manifest_order)), values, trees)

    def snapshot_of_boundary(self) -> Snapshot:
        """As ``snapshot``, but of the moment when the running step began.

        Buffers always come from the copies that are kept to put them back: BatchNorm moves no version counter. Tensors
        that were ever found elsewhere within a step are marked, so that they are copied at once.

        Raises:
            DisplacedError: a tensor has moved since, and nobody kept what it was.
            StateError: as ``snapshot``.
        """
        snapshot = self.snapshot()
        moved = self.movement.moved_within_step()
        kept = {(tensor.data_ptr(), tensor.shape): (tensor, copy) for tensor, copy in self.kept_at_boundary()}
        unseen, displaced = dict(kept), set(moved)
        entries: list[tuple[str, CapturedTensor]] = []
        for name, entry in snapshot.entries:
            key = (entry.local.data_ptr(), entry.local.shape)
            if key in kept:
                unseen.pop(key, None)
                entry = replace(entry, local=local_tensor(kept[key][1], name))
            if key in kept or not entry.shared:
                displaced.discard(name)
            if key in kept or name in self.movement.within_step:
                entry = replace(entry, changes_in_forward=True)
            entries.append((name, entry))
        if not self.watchlist.has_callables:
            displaced &= {name for name, _ in entries}
        elif not all(torch.equal(*pair) for pair in unseen.values()):
            displaced.add("a buffer")  # A callable may have given a copy of it.
        if displaced:
            raise DisplacedError(
                f"tensor {min(displaced)!r} was changed within the step, after the boundary of which this version is"
            )
        return replace(snapshot, entries=tuple(entries))

    def digest(self) -> str:
        """xxh3_128 (hex) over names, dtypes, shapes and bytes of all that replicas must share, plain values
        included.

        Raises:
            StateError: a fetch has begun and not been applied.
        """
        if self._torn is not None:
            raise StateError(f"there is no digest: {self._torn}")
        if not self._holds_state:
            raise StateError("a fetch of state has begun and is not complete: there is no digest until it is")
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

    def signature(self) -> dict[str, str]:
        """Fields that replicas must have in common beside the state itself, for example each optimizer's
        ``fused``."""
        fields = {"shard": self._shard, "torch": torch.__version__.partition("+")[0]}
        for source in self._sources.values():
            fields |= source.signature()
        return fields

    def size_bytes(self) -> int:
        """Bytes of all registered tensors."""
        return sum(entry.local.numel() * entry.local.element_size() for _, entry in self.snapshot().entries)

    def gradient_bytes(self) -> int:
        """Bytes of the gradients of one step of all registered optimizers: what catch-up keeps of each step."""
        sources = self._sources.values()
        return sum(source.gradient_bytes() for source in sources if isinstance(source, OptimizerSource))

    def optimizers(self) -> list[Optimizer]:
        """The registered optimizers."""
        return [source.optimizer for source in self._sources.values() if isinstance(source, OptimizerSource)]

    def missing(self, tensors: Iterable[tuple[str, torch.Tensor]]) -> list[str]:
        """Names of those among ``tensors`` that no registered tensor shares memory with: a joiner would not get them."""
        held = {entry.local.untyped_storage().data_ptr() for _, entry in self.snapshot().entries}
        locals_ = [(name, leaf) for name, tensor in tensors for leaf in leaves(tensor)[:1]]
        return [
            name
            for name, local in locals_
            if local.numel() and local.untyped_storage().data_ptr() not in held
        ]

    def obstacles_to_catch_up(self) -> tuple[str, ...]:
        """Sentences that say what recorded optimizer steps would not bring up to date; empty if catch-up is
        sound."""
        obstacles = [source.obstacle_to_catch_up() for source in self._sources.values()]
        named = tuple(obstacle for obstacle in obstacles if obstacle is not None)
        return named + describe_moves(self.movement.outside)

    # --- loading ---

    def plan_load(self, manifest: Manifest) -> LoadPlan:
        """Check a donor's manifest against what is registered here, and find or allocate the memory for its
        tensors.

        Changes nothing. For the thread that fetches, while nothing is computed here.

        Raises:
            StateError: names, shapes, dtypes or implementation differ, or it would take too much memory.
        """
        mismatch = describe_mismatch(self.signature(), manifest.signature)
        if mismatch is not None:
            raise StateError(mismatch)
        snapshot = self._own()
        own = dict(snapshot.entries)
        held = sum(entry.local.numel() * entry.local.element_size() for entry in own.values())
        floor = self._growth_floor_bytes
        if floor is not None and manifest.size_bytes > _MAX_GROWTH * held + floor:
            raise StateError(
                f"the donor's state has {manifest.size_bytes} bytes, more than {_MAX_GROWTH} times our {held}"
            )
        reusable = _reusable(snapshot, manifest)
        targets: list[torch.Tensor] = []
        allocated: set[str] = set()
        for spec in manifest.tensors:
            source = self._sources.get(spec.name.partition("/")[0])
            if source is None:
                raise StateError(f"the donor has a tensor {spec.name!r} that is not registered here")
            entry = own.get(spec.name)
            if source.has_tree and spec.name not in reusable:
                entry = None
            target = source.target(spec, entry)
            if spec.name in self._beside and entry is not None and target is entry.tensor:
                target = allocate(spec, [target])
            if entry is None or target is not entry.tensor:
                allocated.add(spec.name)
            targets.append(target)
        self._check_complete(own.keys() - {spec.name for spec in manifest.tensors}, manifest)
        plan = self._plan = LoadPlan(manifest, targets)
        self._allocated = allocated
        return plan

    def overwritten(self) -> list[str]:
        """Names of tensors that were written to since the bytes of the running or finished fetch come to them.

        A fetch that begins after this call receives them beside the own ones.
        """
        names = [] if self._plan is None else self._plan.overwritten()
        self._beside.update(names)
        return names

    def _check_complete(self, missing: Iterable[str], manifest: Manifest) -> None:
        for name in sorted(missing):
            if not self._source_of(name).can_replace(name):
                raise StateError(f"tensor {name!r} is registered here but the donor does not have it")
        for name, source in self._sources.items():
            if isinstance(source, OptimizerSource | ValuesSource) and name not in manifest.values:
                raise StateError(f"the donor has no plain values for {name!r}, which is registered here")
            if source.has_tree and name not in manifest.trees:
                raise StateError(f"the donor has no state for {name!r}, which is registered here")
        for name in [*manifest.values, *manifest.trees]:
            if name not in self._sources:
                raise StateError(f"the donor has state named {name[:80]!r}, which is not registered here")

    def begin_load(self, manifest: Manifest) -> None:
        """From now on the memory is a mixture, until ``apply_tensors``; called by ``fetch_state`` before the
        first byte."""
        with self._changed:
            self._holds_state = False
            self._loading = manifest
            self._changed.notify_all()
        self.on_manifest()

    def wait_for_manifest(self, head: Head, timeout_ms: int) -> Manifest | None:
        """The manifest of ``head``, as soon as a fetch has received and checked it; None if it has not in
        time. Any thread."""
        with self._changed:
            self._changed.wait_for(lambda: self._loading_head() == head, timeout_ms / 1000)
            return self._loading if self._loading_head() == head else None

    def _loading_head(self) -> Head | None:
        return None if self._loading is None else self._loading.head

    def apply_values(self, values: Mapping[str, Json]) -> None:
        """Take over the plain values that follow the step. Training thread, with this replica at the
        version's head.

        Raises:
            StateError: they are not what ``snapshot`` makes.
        """
        for name, value in values.items():
            self._sources[name].apply_values(value)

    def apply_tensors(self, plan: LoadPlan) -> None:
        """Take over a complete and verified version's tensors and what belongs to them. Training thread.

        Raises:
            StateError: the plan is not complete, or a tree is not what ``snapshot`` makes.
        """
        tensors = plan.complete_tensors()
        specs = {spec.name: spec for spec in plan.manifest.tensors}
        own = dict(self._own().entries)
        unarranged = {name for name in specs if name in self._allocated}
        for name, entry in own.items():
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
        for name, tree in plan.manifest.trees.items():
            self._sources[name].apply_tree(tree, tensor)
        self.watchlist.refresh()
        with self._changed:
            self._holds_state = True
            self._loading = self._plan = None


def _reusable(own: Snapshot, manifest: Manifest) -> set[str]:
    """Return the names of the tensors that lie in memory here as they do at the donor, together with their bases."""
    if not any(name.partition("/")[0] in own.trees for name, _ in own.entries):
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
    """One sentence that names the first field in which two signatures differ, or None."""
    for field in sorted(own.keys() | other.keys()):
        if own.get(field) != other.get(field):
            return (
                f"{field!r} is {str(other.get(field))[:120]!r} at {who} and {own.get(field)!r} here: "
                "all replicas must use the same"
            )
    return None
