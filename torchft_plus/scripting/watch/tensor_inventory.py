"""What the ranks of a group hold before the first step, and the ``Layout`` that follows from it."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import Parameter
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from torchft_plus.core.manager.job.group.ranks import Layout
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.process.heap import instances_of
from torchft_plus.core.reduce.contribution import RankCombination
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.model_buffers import BufferPlace, persistent_buffers
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.sentinel.pending_digest import part_digest
from torchft_plus.core.sentinel.ranks import Copy, replicas_of
from torchft_plus.core.state.model.digest import plain
from torchft_plus.scripting.watch import rank_layout
from torchft_plus.scripting.watch.rank_layout import Held, RankReport
from torchft_plus.scripting.watch.written_buffers import WrittenBuffers

Buffers = Literal["averaged", "copied", "local"]
"""The treatment of a model's buffers within the group: they start from rank 0's values unless they are local."""
DECLARE = (
    "before the first step call manager.set_rank_local([...]) with the modules or parameters that differ between the ranks "
    "on purpose, or with [] if there are none; all others are then copied from rank 0 and averaged"
)
PER_RANK = (
    "pass per_rank=True to ConstantBatch, which then averages the ranks, and let count return one rank's tokens instead of "
    "their sum"
)


@dataclass(slots=True)
class Declarations:
    """What a script and its wrappers have stated about the tensors of a group's ranks."""

    models: list[tuple[nn.Module, Buffers]] = field(default_factory=list[tuple[nn.Module, Buffers]])
    originals: dict[int, Parameter] = field(default_factory=dict[int, Parameter])
    """The model's parameter for each of DiLoCo's global copies, by the copy's id."""
    unaveraged: list[BufferPlace] = field(default_factory=list[BufferPlace])
    """The ``shared_buffers`` of the wrapped models."""
    transient: dict[str, BufferPlace] = field(default_factory=dict[str, BufferPlace])
    """The non-persistent buffers of the wrapped models that must be equal in all groups, named like a ``WatchedBuffer``."""
    written: list[WrittenBuffers] = field(default_factory=list[WrittenBuffers])
    """What reduces them once they are written, by the number of the wrapped model."""
    unreduced: set[tuple[int, str]] = field(default_factory=set[tuple[int, str]])
    """The persistent buffers that stay local, each as the id of its module and its name there."""
    local: list[nn.Module | torch.Tensor] | None = None
    """The arguments of ``set_rank_local``, or None if it was not called."""

    def add_model(
        self, module: nn.Module, buffers: Buffers, copies: Iterable[tuple[Parameter, Parameter]] = ()
    ) -> None:
        """Take note of a wrapped model. ``copies`` pairs its parameters with the global copies that are reduced instead."""
        self.models.append((module, buffers))
        self.originals |= {id(shared): parameter for parameter, shared in copies}

    def set_local(self, parts: Iterable[nn.Module | torch.Tensor]) -> None:
        """See ``Manager.set_rank_local``."""
        given: list[Any] = [parts] if isinstance(parts, nn.Module | torch.Tensor) else list(parts)
        for part in given:
            if not isinstance(part, nn.Module | torch.Tensor):
                raise TypeError(f"set_rank_local takes modules and tensors, not a {type(part).__name__}")
        self.local = [*(self.local or ()), *given]


@dataclass(frozen=True, slots=True)
class HeldParameter:
    """A parameter of this rank."""

    name: str
    parameter: Parameter
    """The parameter object that the model holds."""
    shared: Parameter
    """The tensor that the groups share: the parameter itself, or DiLoCo's global copy of it."""
    wrapped: bool
    """An attached reduction averages its gradient between the groups."""
    trained: bool
    summed: bool = False
    """The script sums its gradient over the ranks itself."""


class TensorInventory:
    """Sorts this rank's tensors, and compares them with the other ranks'. Creating it is a collective over the group.

    Args:
        manager: this rank's Manager, with all state registered.
        declared: the script's declarations.
    """

    def __init__(self, manager: Manager, declared: Declarations) -> None:
        self._declared = declared
        self._ranks = manager.ranks
        members = _members(manager, declared)
        self._trained = [member.shared for member in members if member.trained]
        self.plain: list[HeldParameter] = []
        """The parameters that are not rank-local, and that torch does not keep equal."""
        self._kept_by_torch: list[Copy] = []
        self._beside_ddp = False
        self.buffers: list[BufferPlace] = []
        """The buffers that are averaged if the plain parameters are. Every rank has them."""
        local = self._sort(members)
        self.tensors = {member.name: member.parameter for member in self.plain} | self._collect_buffers(local)
        """The plain parameters and their modules' buffers."""
        self.sharded = any(isinstance(member.parameter, DTensor) for member in members)
        trained = {member.name for member in self.plain if member.trained}
        described = {name: _describe(tensor, name in trained) for name, tensor in self.tensors.items()}
        own = [described, torch.initial_seed(), self.sharded, declared.local is not None, self._beside_ddp]
        self.reports = [
            RankReport({name: Held(*held) for name, held in tensors.items()}, *rest)
            for tensors, *rest in manager.ranks.exchange("start", own)
        ]
        self.start, self.first_difference = rank_layout.compare(self.reports)
        common = set(rank_layout.common(self.reports))
        self.buffers = [place for place in self.buffers if place.name in common]

    @property
    def averaged(self) -> list[HeldParameter]:
        """The parameters whose gradients are averaged within the group, if the ranks are replicas."""
        return [member for member in self.plain if member.wrapped and not member.summed]

    def has_gradients(self) -> bool:
        """Return whether a trained parameter has a gradient."""
        return any(parameter.grad is not None for parameter in self._trained)

    def layout(self, replicated: bool, compared: Sequence[HeldParameter] | None, role: str = "") -> Layout:
        """Return the layout.

        Args:
            replicated: whether the plain parameters are copies of one model, and not its parts.
            compared: the plain parameters to compare, or None to compare nothing yet.
            role: only ranks with the same role are compared.
        """
        copies = [] if compared is None else list(self._kept_by_torch)
        for member in compared or ():
            rank = self._ranks.rank
            size = self._ranks.size
            peers = range(size) if replicated else rank_layout.twins(self.reports, rank, member.name)
            if member.trained and len(peers) > 1 and _is_ordinary(member.shared):
                copies.append(Copy(member.name, member.shared, f"plain {peers} {role}"))
        averaged = [(member.name, member.shared) for member in self.averaged] if replicated else []
        return Layout(averaged, self.buffers if replicated else (), copies, partial(self._advice, replicated))

    def _advice(self, replicated: bool, name: str) -> str:
        if not (member := {plain_member.name: plain_member for plain_member in self.plain}.get(name)):
            return "give all ranks the same initial values and random numbers, and let DDP or FSDP synchronise every step"
        if not member.wrapped:
            return (
                "manager.allreduce averages each rank only with the same rank of the other groups. Wrap the model with "
                "DistributedDataParallel(manager, model), or pass it to manager.set_rank_local if the ranks differ on purpose"
            )
        if replicated and member.summed:
            return f"nothing sums the ranks' gradients. To fix it, {PER_RANK}"
        if replicated:
            return "the gradient is averaged, so the script changes this parameter or its optimizer state differently per rank"
        why = (
            f"start with different {self.first_difference!r}"
            if self.first_difference
            else "exchange activations"
        )
        return f"the parameter started equal, but is not averaged because the ranks {why}: {DECLARE}"

    def _sort(self, members: Sequence[HeldParameter]) -> set[int]:
        """Separate plain parameters from those that torch keeps equal. Return the ids of the rank-local tensors."""
        local: set[int] = set()
        for part in self._declared.local or ():
            local.update(
                map(id, [*part.parameters(), *part.buffers()] if isinstance(part, nn.Module) else [part])
            )
        under_ddp: dict[int, str] = {}
        has_plain = not all(isinstance(member.parameter, DTensor) for member in members)
        if has_plain and dist.is_initialized():
            for ddp in instances_of(TorchDDP):
                wrapper: Any = ddp
                if not hasattr(wrapper, "process_group"):
                    continue  # This is our own wrapper.
                peers = str(dist.get_process_group_ranks(wrapper.process_group))
                for name, parameter in wrapper.module.named_parameters():
                    if name in wrapper.parameters_to_ignore:
                        local.add(id(parameter))
                    else:
                        under_ddp[id(parameter)] = peers
        for member in members:
            if id(member.parameter) in local or getattr(member.parameter, "_fsdp_flattened", False):
                continue
            if isinstance(member.parameter, DTensor):
                peers = replicas_of(member.parameter)
            elif (peers := under_ddp.get(id(member.parameter))) is None:
                self.plain.append(member)
                continue
            else:
                self._beside_ddp |= member.trained and peers == str(list(range(dist.get_world_size())))
            if peers and member.trained and _is_ordinary(tensor := local_part(member.shared)):
                self._kept_by_torch.append(Copy(member.name, member.shared, peers, strict=tensor.is_cpu))
        return local

    def _collect_buffers(self, local: set[int]) -> dict[str, torch.Tensor]:
        """Return the replicated buffers: those of modules with replicated parameters, or with none in a plain model."""
        replicated = {id(member.parameter) for member in self.plain}
        found: dict[str, torch.Tensor] = {}
        for number, (model, buffers) in enumerate(self._declared.models):
            if buffers == "local":
                continue
            is_all_plain = all(
                id(parameter) in replicated or id(parameter) in local for parameter in model.parameters()
            )
            owners: set[int] = set()
            for prefix, owner in model.named_modules():
                own = [id(parameter) in replicated for parameter in owner.parameters(recurse=False)]
                if all(own) if own else is_all_plain:
                    owners.add(id(owner))
                    for name, buffer in owner.named_buffers(prefix, recurse=False):
                        if id(buffer) not in local and _is_ordinary(buffer):
                            found[f"buffer {name} of model {number}"] = buffer
            if buffers == "averaged":
                self.buffers += [
                    replace(place, name=name)
                    for place in persistent_buffers(model)
                    if id(place.owner) in owners
                    and place not in self._declared.unaveraged
                    and (name := f"buffer {place.name} of model {number}") in found
                ]
        return found


def _members(manager: Manager, declared: Declarations) -> list[HeldParameter]:
    """Return every parameter that is wrapped, registered or stepped, each once."""
    attached = manager.attached
    state = manager.state
    found: dict[int, HeldParameter] = {}

    def add(name: str, tensor: torch.Tensor, wrapped: bool, trained: bool, summed: bool = False) -> None:
        if isinstance(tensor, Parameter) and id(tensor) not in found:
            original = declared.originals.get(id(tensor), tensor)
            found[id(tensor)] = found[id(original)] = HeldParameter(
                name, original, tensor, wrapped, trained, summed
            )

    for number, reduction in enumerate(attached):
        summed = (
            isinstance(reduction, GradientReducer) and reduction.contribution.ranks is RankCombination.SUMMED
        )
        for name, tensor in reduction.held_parameters():
            add(f"{name} of model {number}" if number else name, tensor, True, True, summed)
    stepped = [
        parameter
        for part in state.optimizers()
        for group in part.param_groups
        for parameter in group["params"]
    ]
    stepped_ids = set(map(id, stepped))
    for name, entry in state.snapshot().entries:
        if entry.shared:
            add(name, entry.tensor, False, id(entry.tensor) in stepped_ids)
    for number, tensor in enumerate(stepped):
        add(f"parameter {number} of the optimizers", tensor, False, True)
    return list({id(parameter): parameter for parameter in found.values()}.values())


def _is_ordinary(tensor: torch.Tensor) -> bool:
    """Return whether the tensor is dense and plain, so that its bytes can be digested and copied."""
    return type(tensor.data) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_meta


def _describe(tensor: torch.Tensor, trained: bool) -> Held:
    kind = f"{tensor.dtype} {tuple(tensor.shape)}"
    frozen = not tensor.requires_grad
    if not _is_ordinary(tensor) or not tensor.numel():
        return Held(kind, "", False, trained, frozen)
    data = plain(tensor.detach())
    elements = data.view(tensor.numel(), -1)
    varied = not torch.equal(elements[1:], elements[:-1])
    return Held(kind, f"{part_digest([data]):x}", varied, trained, frozen)
