"""Keeps the plain parameters of a group's ranks one model: equal at the start, averaged in each step, and compared.

Rank r is averaged with rank r of the other groups, as for any layout. After the commit the ranks of each group average those
results among themselves. So a retry, a top-up and a recovery never involve the collectives inside a group.

The stage has its own communicator, so ``torch.distributed`` is optional. It runs an all-to-all, a sum in rank order and
an all-gather, because an allreduce may round differently on another group's hardware. A buffer is averaged if its
module's parameters are, and a group's weight is the mean of its ranks' weights.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
import xxhash
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import Parameter
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from lighthouse.common import exit_status
from lighthouse.common.addresses import parse_address
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.training.outcome import Ended, ManagerError, StepOutcome
from torchft_plus.process.heap import instances_of
from torchft_plus.reduce.local_tensors import gradient_entry, local_gradient, local_part
from torchft_plus.reduce.model_buffers import BufferPlace, persistent_buffers
from torchft_plus.reduce.reducer import GradientReducer
from torchft_plus.reduce.within_group import WithinGroup
from torchft_plus.script import rank_layout
from torchft_plus.script.exchange_watch import ExchangeWatch
from torchft_plus.script.rank_layout import Held, RankReport, Start
from torchft_plus.sentinel.pending import part_digest
from torchft_plus.sentinel.ranks import (
    Copy,
    RankComparison,
    differ_in_every_group,
    differences,
    is_strict,
    replicas_of,
)
from torchft_plus.state.model.digest import plain
from torchft_plus.torchft_api.step_notes import UnsupportedLoopError, against_first

logger = logging.getLogger(__name__)

Buffers = Literal["averaged", "copied", "local"]
"""The treatment of a model's buffers within the group: they start from rank 0's values unless they are local."""
_DECLARE = (
    "before the first step call manager.set_rank_local([...]) with the modules or parameters that differ between the ranks "
    "on purpose, or with [] if there are none; all others are then copied from rank 0 and averaged"
)
_PER_RANK = (
    "pass per_rank=True to ConstantBatch, which then averages the ranks, and let count return one rank's tokens instead of "
    "their sum"
)
_AGENT_NOTICES_S = 2.0


@dataclass(frozen=True, slots=True)
class _Member:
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


class GroupRanks:
    """Copies, averages and compares parameters among the ranks of one group. It does nothing in a group of one rank.

    Args:
        manager: this rank's Manager.
        runtime: the Manager's runtime.
    """

    def __init__(self, manager: Manager, runtime: Runtime) -> None:
        self._manager, self._runtime = manager, runtime
        self._rank, self._ranks = runtime.settings.group_rank, runtime.settings.group_world_size
        self._models: list[tuple[nn.Module, Buffers]] = []
        self._originals: dict[int, Parameter] = {}
        self._local: list[nn.Module | torch.Tensor] | None = None
        self._group: WithinGroup | None = None
        self._trained: list[Parameter] = []
        self._plain: list[_Member] = []
        self._buffers: list[BufferPlace] = []
        self._unaveraged: list[BufferPlace] = []
        self._reports: list[RankReport] = []
        self._start, self._first_difference = Start.EQUAL, ""
        self._copies: list[Copy] = []
        self._comparison = RankComparison()
        self._compares_plain = False
        self._watch: ExchangeWatch | None = None
        self._overwritten: list[tuple[torch.Tensor, torch.Tensor]] = []
        """Tensors that got rank 0's values before the layout was certain, each with its original values."""
        self._forward_hooks: list[Any] = []
        self._computed = False
        self._beside_ddp = False
        self._references: dict[str, int] = {}
        """How many references each plain parameter had at the start. An autograd graph that uses it adds one."""
        self._used_early: set[str] | None = None
        """The parameters that were used before the first exchange."""
        self._sees_use = False
        """A graph was seen to use a parameter. A compiled forward shows none until it has ended."""
        self._replicated: bool | None = None
        """Whether the plain parameters are copies of one model; None until the first commit."""

    # --- before the first step -----------------------------------------------------------------------------------------

    def add_model(
        self, module: nn.Module, buffers: Buffers, copies: Iterable[tuple[Parameter, Parameter]] = ()
    ) -> None:
        """Take note of a wrapped model. ``copies`` pairs its parameters with the global copies that are reduced instead."""
        self._models.append((module, buffers))
        self._originals |= {id(shared): parameter for parameter, shared in copies}

    def never_average(self, buffers: Iterable[BufferPlace]) -> None:
        """Take note of a wrapped model's ``shared_buffers``."""
        self._unaveraged += buffers

    def set_local(self, parts: Iterable[nn.Module | torch.Tensor]) -> None:
        """See ``Manager.set_rank_local``."""
        given: list[Any] = [parts] if isinstance(parts, nn.Module | torch.Tensor) else list(parts)
        for part in given:
            if not isinstance(part, nn.Module | torch.Tensor):
                raise TypeError(f"set_rank_local takes modules and tensors, not a {type(part).__name__}")
        self._local = [*(self._local or ()), *given]

    def start(self) -> None:
        """Compare what the ranks hold, and copy rank 0's values where they are replicas. All state is registered."""
        if self._ranks == 1:
            return
        self._group = group = self._connect(self._patience_ms())
        members = self._members()
        self._trained = [one.shared for one in members if one.trained]
        local = self._sort(members)
        tensors = {one.name: one.parameter for one in self._plain} | self._collect_buffers(local)
        trained = {one.name for one in self._plain if one.trained}
        sharded = any(isinstance(one.parameter, DTensor) for one in members)
        own = [
            {name: _describe(tensor, name in trained) for name, tensor in tensors.items()},
            torch.initial_seed(),
            sharded,
            self._local is not None,
            self._beside_ddp,
        ]
        self._reports = [
            RankReport({name: Held(*held) for name, held in described.items()}, *rest)
            for described, *rest in group.exchange("start", own)
        ]
        self._start, self._first_difference = rank_layout.compare(self._reports)
        self._refuse_declarations()
        if self._start is not Start.OTHER_SHAPES:
            for device in dict.fromkeys(one.parameter.device for one in self._averaged()):
                group.connect(device)  # now, so that no other group waits for the build
        if self._local is not None or not any(one.trained for one in self._all_held()):
            self._replicated = True
        elif dist.is_initialized():
            # Context parallelism also sends DTensors between replicas, but those start from equal values.
            self._watch = ExchangeWatch(self._before_exchange, not sharded and self._start is not Start.EQUAL)
        if self._start in (Start.EQUAL, Start.UNSEEDED):
            self._copy_from_first(group, tensors)
        if self._watch is not None:
            self._references = {one.name: _references(one.parameter) for one in self._plain}

    # --- each step -------------------------------------------------------------------------------------------------------

    def step_begins(self, at_boundary: bool, state_replaced: bool) -> None:
        """Compute the digests that are due, if the state is at a step boundary."""
        if self._group is None:
            return
        if state_replaced:
            self._drop_own_values()
        if not self._compares_plain and self._replicated is not None and self._watch is None:
            self._compare_from_now_on("")
        core = self._runtime.loop.core
        due = at_boundary and not core.catching_up
        self._comparison.step_begins(core.head.step if due else None, core.digest_slices)

    def notes(self) -> dict[str, float]:
        """Return this rank's additions to the step's scalars."""
        if self._group is None:
            return {}
        notes = self._comparison.scalars()
        if (reducer := self._reducer()) is not None and (weight := reducer.weight) != 1:
            notes["weights"] = against_first(_hash(weight) - _hash(1.0), self._rank, self._ranks)
        if self._replicated is None:
            exchanges = self._watch is not None and bool(self._watch.first)
            found = {
                "computed": self._has_gradients(),
                "exchanges": exchanges,
                "overwritten": bool(self._overwritten),
                "other values": self._start is Start.OTHER_VALUES,
            }
            notes |= {name: 1.0 for name, is_so in found.items() if is_so}
        elif self._plain and self._local is None:
            # A restarted group adopts this decision, since it may have to average before it has computed anything.
            notes["replicated" if self._replicated else "in parts"] = 1.0
        return notes

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Average within the group what the groups have averaged.

        Raises:
            UnsupportedLoopError: the layout cannot be decided, or the ranks' weights cannot be honoured.
            Ended: replicated parameters differ between the ranks of every group.
        """
        if self._group is None:
            return
        if self._replicated is None:
            if notes.keys().isdisjoint(("computed", "replicated", "in parts")):
                return  # A step without gradients shows nothing, and leaves nothing to average.
            self._replicated = self._decide(notes)
            self._drop_own_values()
        if self._watch is not None and outcome.contributed:
            self._watch.stop()
            self._compare_from_now_on(self._watch.first)
            self._watch = None
        if differ_in_every_group(notes, outcome.contributors):
            self._report_differences(self._group, outcome.head.step - 1)
        if notes.get("weights"):
            self._refuse_unequal_weights()
        if self._replicated and (members := self._averaged()):
            self._average(self._group, members)

    def averages_everything(self) -> bool:
        """Whether the ranks are plain data-parallel replicas, each of which should read its own data."""
        if not self._replicated or self._group is None:
            return False
        averaged = {id(one.shared) for one in self._averaged()}
        held = (one for part in self._manager.attached for _, one in part.held_parameters())
        return all(id(one) in averaged for one in held if one.requires_grad)

    def close(self, wait: bool) -> None:
        """Stop watching, and free the communicators."""
        if self._watch is not None:
            self._watch.stop()
        if self._group is not None:
            self._group.close(wait)

    # --- the start -------------------------------------------------------------------------------------------------------

    def exchange(self, topic: str, value: object, timeout_ms: int | None = None) -> list[Any]:
        """Return the JSON values of all ranks. Each ``topic`` may be used once. This also works before the first step.

        Raises:
            ManagerError: a rank did not make the call within ``timeout_ms``, by default ``busy_timeout`` + ``timeout``.
        """
        if self._ranks == 1:
            return [value]
        return self._connect(timeout_ms or self._patience_ms()).exchange(topic, value)

    def _patience_ms(self) -> int:
        settings = self._runtime.settings
        # One rank alone may be busy saving.
        return settings.busy_timeout_ms + self._runtime.timeouts.current.timeout_ms

    def _connect(self, timeout_ms: int) -> WithinGroup:
        settings = self._runtime.settings
        host, port = parse_address(settings.store_address)
        timeout = timedelta(milliseconds=self._runtime.timeouts.current.timeout_ms)
        store = dist.TCPStore(host, port, is_master=False, timeout=timeout)
        # The store may outlive a restart of the group. The leader's address is new each time.
        prefix = f"{settings.leader_key}/{store.get(settings.leader_key).decode()}"
        return WithinGroup(
            dist.PrefixStore(prefix, store),
            self._rank,
            self._ranks,
            settings.bind_host,
            timeout_ms,
            self._check_alive,
        )

    def _check_alive(self, failure: str) -> None:
        """After a ``failure`` the agent gets time to notice a death, which it reports with the right exit status."""
        agent, end_s = self._runtime.agent, time.monotonic() + _AGENT_NOTICES_S
        while failure and not agent.lost and time.monotonic() < end_s:
            time.sleep(0.01)
        if agent.lost:
            raise ManagerError(f"this group has lost a rank: {agent.lost}")

    def _members(self) -> list[_Member]:
        """Every parameter that is wrapped, registered or stepped, each once."""
        attached, state = self._manager.attached, self._manager.state
        found: dict[int, _Member] = {}

        def add(name: str, tensor: torch.Tensor, wrapped: bool, trained: bool, summed: bool = False) -> None:
            if isinstance(tensor, Parameter) and id(tensor) not in found:
                original = self._originals.get(id(tensor), tensor)
                found[id(tensor)] = found[id(original)] = _Member(
                    name, original, tensor, wrapped, trained, summed
                )

        for number, reduction in enumerate(attached):
            summed = isinstance(reduction, GradientReducer) and reduction.ranks_are_summed
            for name, tensor in reduction.held_parameters():
                add(f"{name} of model {number}" if number else name, tensor, True, True, summed)
        stepped = [
            one for part in state.optimizers() for group in part.param_groups for one in group["params"]
        ]
        stepped_ids = set(map(id, stepped))
        for name, entry in state.snapshot().entries:
            if entry.shared:
                add(name, entry.tensor, False, id(entry.tensor) in stepped_ids)
        for number, tensor in enumerate(stepped):
            add(f"parameter {number} of the optimizers", tensor, False, True)
        return list({id(one): one for one in found.values()}.values())

    def _sort(self, members: Sequence[_Member]) -> set[int]:
        """Separate plain parameters from those that torch keeps equal. Return the ids of the rank-local tensors."""
        local: set[int] = set()
        for part in self._local or ():
            local.update(
                map(id, [*part.parameters(), *part.buffers()] if isinstance(part, nn.Module) else [part])
            )
        under_ddp: dict[int, str] = {}
        has_plain = not all(isinstance(one.parameter, DTensor) for one in members)
        for ddp in instances_of(TorchDDP) if has_plain and dist.is_initialized() else ():
            wrapper: Any = ddp
            if not hasattr(wrapper, "process_group"):
                continue  # This is our own wrapper.
            peers = str(dist.get_process_group_ranks(wrapper.process_group))
            for name, parameter in wrapper.module.named_parameters():
                if name in wrapper.parameters_to_ignore:
                    local.add(id(parameter))
                else:
                    under_ddp[id(parameter)] = peers
        for one in members:
            if id(one.parameter) in local or getattr(one.parameter, "_fsdp_flattened", False):
                continue
            if isinstance(one.parameter, DTensor):
                peers = replicas_of(one.parameter)
            elif (peers := under_ddp.get(id(one.parameter))) is None:
                self._plain.append(one)
                continue
            else:
                self._beside_ddp |= one.trained and peers == str(list(range(dist.get_world_size())))
            if peers and one.trained and _is_ordinary(tensor := local_part(one.shared)):
                self._copies.append(Copy(one.name, one.shared, peers, strict=tensor.is_cpu))
        return local

    def _collect_buffers(self, local: set[int]) -> dict[str, torch.Tensor]:
        """Return the replicated buffers: those of modules with replicated parameters, or with none in a plain model."""
        replicated = {id(one.parameter) for one in self._plain}
        found: dict[str, torch.Tensor] = {}
        for number, (model, buffers) in enumerate(self._models):
            if buffers == "local":
                continue
            is_all_plain = all(id(one) in replicated or id(one) in local for one in model.parameters())
            owners: set[int] = set()
            for prefix, owner in model.named_modules():
                own = [id(one) in replicated for one in owner.parameters(recurse=False)]
                if all(own) if own else is_all_plain:
                    owners.add(id(owner))
                    for name, buffer in owner.named_buffers(prefix, recurse=False):
                        if id(buffer) not in local and _is_ordinary(buffer):
                            found[f"buffer {name} of model {number}"] = buffer
            if buffers == "averaged":
                self._buffers += [
                    replace(place, name=name)
                    for place in persistent_buffers(model)
                    if id(place.owner) in owners
                    and place not in self._unaveraged
                    and (name := f"buffer {place.name} of model {number}") in found
                ]
        return found

    def _refuse_declarations(self) -> None:
        declared = [report.declared for report in self._reports]
        if any(declared) and not all(declared):
            raise UnsupportedLoopError(
                f"rank {declared.index(True)} of this group calls manager.set_rank_local, and rank "
                f"{declared.index(False)} does not: call it on every rank, with [] where nothing is rank-local"
            )
        if all(declared) and self._start is Start.OTHER_SHAPES:
            raise UnsupportedLoopError(
                f"parameter {self._first_difference!r} is not on every rank of this group with the same shape and dtype, "
                "so it cannot be averaged: add it to manager.set_rank_local"
            )
        common = set(rank_layout.common(self._reports))
        self._buffers = [place for place in self._buffers if place.name in common]

    def _copy_from_first(self, group: WithinGroup, tensors: Mapping[str, torch.Tensor]) -> None:
        names = rank_layout.differing(self._reports)
        if self._start is Start.EQUAL and self._local is None:
            # The script does not appear to rely on a copy, so copy only the tensors that are about to be averaged.
            averaged = {place.name for place in self._buffers}
            names = [name for name in names if name in averaged]
        if names and self._has_gradients():
            raise UnsupportedLoopError(
                f"{names[0]!r} starts with different values on the ranks of a group, and a backward has used them already: "
                "call manager.start_quorum() before the first forward"
            )
        if names and self._rank == 0:
            logger.warning(
                "%r and %d other tensors start with different values on the ranks of this group: all ranks take the values of "
                "rank 0. If they differ on purpose, call manager.set_rank_local",
                names[0],
                len(names) - 1,
            )
        shared = {one.name: one.shared for one in self._plain if one.shared is not one.parameter}
        for name in names:
            self._first_difference = self._first_difference or name
            for tensor in [tensors[name], *([shared[name]] if name in shared else [])]:
                if self._watch is not None and self._rank:
                    self._overwritten.append((tensor, tensor.detach().to("cpu", copy=True)))
                group.copy_from_first(tensor.data)
        for one in self._plain if names and self._rank else ():
            if one.parameter.grad is not None:  # DiLoCo may start within its first inner step.
                one.parameter.grad, self._computed = None, True
        if changed := {id(tensor) for tensor, _ in self._overwritten}:
            self._forward_hooks = [
                module.register_forward_pre_hook(self._forward_begins)
                for model, _ in self._models
                for module in model.modules()
                if not changed.isdisjoint(map(id, [*module.parameters(False), *module.buffers(False)]))
            ]

    def _forward_begins(self, module: nn.Module, inputs: object) -> None:
        self._computed = True

    def _before_exchange(self) -> None:
        """Note which parameters the forward has used. Hooks miss those of a ``ParameterList``, or of a direct ``forward``."""
        if self._used_early is not None and (self._sees_use or self._has_gradients()):
            return
        used = {one.name for one in self._plain if _references(one.parameter) > self._references[one.name]}
        self._sees_use = bool(used)
        if self._used_early is None:
            self._used_early = used
            changed = {id(tensor) for tensor, _ in self._overwritten}
            self._computed |= any(
                id(one.parameter) in changed and (one.name in used or one.parameter.grad is not None)
                for one in self._plain
            )
            self._restore()

    def _restore(self) -> None:
        """Undo the copy from rank 0 if nothing has used it yet, as on a later pipeline stage."""
        if self._overwritten and self._models and not self._computed:
            logger.warning(
                "this rank holds a separate part of the model, so its own initial values are restored"
            )
            for tensor, own in self._overwritten:
                tensor.data.copy_(own)
            self._drop_own_values()
            if not self._manager.windowed:
                self._manager.state.movement.begin(catching_up=False, replayed=True)

    def _drop_own_values(self) -> None:
        for hook in self._forward_hooks:
            hook.remove()
        self._overwritten, self._forward_hooks = [], []

    # --- after a commit --------------------------------------------------------------------------------------------------

    def _decide(self, notes: Mapping[str, float]) -> bool:
        if "replicated" in notes or "in parts" in notes:
            return "replicated" in notes
        exchanges = "exchanges" in notes
        if "overwritten" in notes if exchanges else "other values" in notes:
            raise UnsupportedLoopError(
                f"{self._first_difference!r} starts with different values on the ranks of a group, and it is unclear "
                f"whether they hold copies of one model or parts of it: {_DECLARE}"
            )
        if not exchanges and self._start not in (Start.OTHER_SHAPES, Start.PARTLY_SHARED):
            return True
        if self._rank == 0:
            logger.warning(
                "the ranks of this group %s, so their plain parameters are treated as parts of one model and are not "
                "averaged within the group. To state the layout, %s",
                "exchange activations" if exchanges else f"differ in {self._first_difference!r}",
                _DECLARE,
            )
        return False

    def _reducer(self) -> GradientReducer | None:
        """Return any reducer, since all have the same weight. DiLoCo has none, and its ranks' weights are equal."""
        return next((one for one in self._manager.attached if isinstance(one, GradientReducer)), None)

    def _has_gradients(self) -> bool:
        return any(parameter.grad is not None for parameter in self._trained)

    def _all_held(self) -> list[Held]:
        return [held for report in self._reports for held in report.tensors.values()]

    def _averaged(self) -> list[_Member]:
        return [one for one in self._plain if one.wrapped and not one.summed]

    def _compared_plain(self, first_exchange: str) -> list[_Member]:
        """Leave out later pipeline stages and experts, which often start from equal values and then differ.

        The layers before them are still compared, which is enough to notice replicas that nothing averages.
        """
        if not self._replicated and first_exchange.startswith("recv"):
            return []
        if not self._replicated and first_exchange.startswith("alltoall") and self._sees_use:
            return [one for one in self._plain if one.name in (self._used_early or ())]
        return self._plain

    def _compare_from_now_on(self, first_exchange: str) -> None:
        copies, role = list(self._copies), "" if self._replicated else first_exchange
        for one in self._compared_plain(first_exchange):
            peers = (
                range(self._ranks)
                if self._replicated
                else rank_layout.twins(self._reports, self._rank, one.name)
            )
            if one.trained and len(peers) > 1 and _is_ordinary(one.shared):
                copies.append(Copy(one.name, one.shared, f"plain {peers} {role}"))
        self._comparison, self._compares_plain = RankComparison(copies), True

    def _average(self, group: WithinGroup, members: Sequence[_Member]) -> None:
        share = 1.0 if (reducer := self._reducer()) is None else reducer.share
        has_gradient = [share > 0 and one.shared.grad is not None for one in members]
        tensors: list[torch.Tensor] = []
        for one, is_used in zip(
            members, group.on_any_rank(has_gradient, members[0].shared.device), strict=True
        ):
            if not is_used:
                one.shared.grad = None
                continue
            if (gradient := local_gradient(one.name, one.shared)) is None:
                dtype = gradient_entry(one.name, one.shared).dtype
                gradient = one.shared.grad = torch.zeros_like(one.shared, dtype=dtype)
            tensors.append(gradient)
        buffers = {tensor.data_ptr(): tensor for one in self._buffers if (tensor := one.tensor()) is not None}
        group.average([*tensors, *buffers.values()], share)

    def _refuse_unequal_weights(self) -> None:
        if any(one.summed for one in self._plain):
            raise UnsupportedLoopError(
                f"count returned different numbers on the ranks of a group: {_PER_RANK}"
            )
        if not self.averages_everything():
            raise UnsupportedLoopError(
                "the ranks of a group passed different numbers to set_weight (or ConstantBatch's count), and they compute "
                "one gradient together (FSDP, TP, torch's DDP or a pipeline): pass the mean over the ranks on every rank, "
                "and divide the summed loss by it"
            )

    def _report_differences(self, group: WithinGroup, step: int) -> None:
        found = differences(group.exchange(f"digests {step}", self._comparison.digests()))
        if not found:
            return
        names = sorted({name for some in found.values() for name in some})
        plain_names = {one.name: one for one in self._plain}
        if not (member := plain_names.get(names[0])):
            fix = "give all ranks the same initial values and random numbers, and let DDP or FSDP synchronise every step"
        elif not member.wrapped:
            fix = (
                "manager.allreduce averages each rank only with the same rank of the other groups. Wrap the model with "
                "DistributedDataParallel(manager, model), or pass it to manager.set_rank_local if the ranks differ on purpose"
            )
        elif member.summed and self._replicated:
            fix = f"nothing sums the ranks' gradients. To fix it, {_PER_RANK}"
        elif self._replicated:
            fix = "the gradient is averaged, so the script changes this parameter or its optimizer state differently per rank"
        else:
            why = (
                f"start with different {self._first_difference!r}"
                if self._first_difference
                else "exchange activations"
            )
            fix = f"the parameter started equal, but is not averaged because the ranks {why}: {_DECLARE}"
        more = f" and {len(names) - 1} others" if len(names) > 1 else ""
        reason = f"after step {step} the ranks of a group differ in {names[0]!r}{more}: {fix}"
        ends = self._runtime.settings.on_divergence != "warn" and any(map(is_strict, found))
        events = self._manager.events
        if self._rank == 0:
            outcome = "end" if ends else "warn"
            events.emit("divergence", step=step, outcome=outcome, condemned=[], items=names, reason=reason)
        if not ends:
            logger.warning("%s", reason)
            self._comparison.tolerate(list(found))
            return
        events.emit("fatal", reason=reason, status=exit_status.REPLICAS_DIFFER)
        print(f"torchft-plus: {reason}", file=sys.stderr, flush=True)
        self._runtime.loop.core.end()
        raise Ended(reason, exit_status.REPLICAS_DIFFER)


def _is_ordinary(tensor: torch.Tensor) -> bool:
    """Return whether the tensor is dense and plain, so that its bytes can be digested and copied."""
    return type(tensor.data) is torch.Tensor and tensor.layout == torch.strided and not tensor.is_meta


def _references(tensor: torch.Tensor) -> int:
    return tensor._use_count()  # pyright: ignore


def _describe(tensor: torch.Tensor, trained: bool) -> Held:
    kind, frozen = f"{tensor.dtype} {tuple(tensor.shape)}", not tensor.requires_grad
    if not _is_ordinary(tensor) or not tensor.numel():
        return Held(kind, "", False, trained, frozen)
    data = plain(tensor.detach())
    elements = data.view(tensor.numel(), -1)
    varied = not torch.equal(elements[1:], elements[:-1])
    return Held(kind, f"{part_digest([data]):x}", varied, trained, frozen)


def _hash(weight: float) -> int:
    return xxhash.xxh3_64_intdigest(float(weight).hex().encode())
