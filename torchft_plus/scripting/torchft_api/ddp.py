"""The data-parallel wrapper for custom training loops."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, Literal, NoReturn
from weakref import WeakSet

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.reduce.backward import current_task, untraced
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.fingerprints import version
from torchft_plus.core.reduce.layout import FIRST_BUCKET_BYTES
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.model_buffers import persistent_buffers, split_shared, transient_buffers
from torchft_plus.core.reduce.reducer import GradientReducer, include_buffers
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.migrations import prefixed_checkpoints
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.torchft_api.outputs import graph_tensors
from torchft_plus.scripting.watch.written_buffers import WrittenBuffers, watched_buffers

_WITHOUT_EFFECT = {
    "batched_grad_copy",
    "broadcast_buffers",
    "bucket_cap_mb_list",
    "check_reduction",
    "delay_all_reduce_named_params",
    "device_ids",
    "dim",
    "find_unused_parameters",
    "forward_sync_buffers",
    "gradient_as_bucket_view",
    "init_sync",
    "lazy_bucket_allocation",
    "output_device",
    "param_to_hook_all_reduce",
    "skip_all_reduce_unused_params",
    "static_graph",
}
"""The options of torch's class that may have any value. Its other options must have their defaults."""
_OWN_RANKS = "Wrap the model in torch's DistributedDataParallel with that option first, and then in this one"
_INSTEAD = {"process_group": _OWN_RANKS, "device_mesh": _OWN_RANKS, "mixed_precision": "Use torch.autocast"}


class _Forward:
    """Record of one forward pass. It lives as long as the autograd graph of the outputs."""

    __slots__ = ("__weakref__", "spent", "synchronised", "task")

    def __init__(self, synchronised: bool) -> None:
        self.synchronised = synchronised
        self.task = -1
        """Id of the last backward (graph task) that passed through the outputs."""
        self.spent = False
        """Whether a backward through the outputs has accumulated gradients."""


class _Reducer(GradientReducer):
    """Adds the methods of torch's reducer that pipeline stages and Lightning call on a DDP model."""

    forwards: WeakSet[_Forward]

    def prepare_for_backward(self, outputs: object) -> None:
        """Let the next backward outside ``no_sync()`` end the step, even if its forward ran within ``no_sync()``."""
        for forward in self.forwards:
            forward.synchronised = True

    def _rebuild_buckets(self) -> bool:
        return False


class DistributedDataParallel(nn.parallel.DistributedDataParallel):
    """Average the gradients of ``module`` over the quorum's groups, and over the ranks of a group that hold replicas.

    Gradients are sent while the backward computes them. ``.grad`` holds the averages when ``backward()`` returns,
    whatever type the forward returned. As in torch and torchft, the inner module is ``.module``, and the keys of
    ``state_dict`` start with "module.". The class derives from torch's, so libraries recognise and unwrap it, but it
    shares none of its machinery. ``module`` is registered with ``manager.state`` at the first step, unless the script
    has registered it.

    A step begins with ``Optimizer.zero_grad``, a forward that may need gradients, or a gradient. It ends, for all
    wrapped models of the Manager together, with the first backward outside ``no_sync()`` that accumulates gradients.
    Two kinds of backward do not end it: one that runs inside a forward of the wrapped model, and one that bypasses the
    outputs of a forward which still awaits its own backward (a loss computed in chunks). ``zero_grad`` may be
    called first or last, more than once, and on the optimizer or the model. In a loop with two steps for a batch, a
    returning group joins at the next draw from the loader or from ``Manager.steps``.

    Parameters that are frozen when the model is wrapped cause no traffic. If they are unfrozen later, they are averaged
    too.

    torch's ``get_state_dict`` strips the "module." prefix. ``load_state_dict`` takes keys with or without it, and so do
    ``set_state_dict`` and ``torch.distributed.checkpoint.load`` before the first step.

    Example::

        model = DistributedDataParallel(manager, model)
        optimizer.zero_grad()
        with model.no_sync():
            model(first_micro_batch).sum().backward()
        model(last_micro_batch).sum().backward()
        optimizer.step()

    Args:
        manager: this rank's Manager.
        module: a model that has not run a backward yet. It may have DTensor parameters (FSDP2) or be wrapped in torch's
            DDP.
        bucket_cap_mb: bucket size in MiB. Default: the Manager's setting of that name (25).
        buffers: with "reduce", persistent buffers (BatchNorm statistics) are averaged in each step, or are those
            of virtual rank 0 if the loader's batch is "constant" or "wait". So are the non-persistent buffers that a
            forward writes, and the others start from one group's values. With "local", each replica keeps its own, and
            the persistent ones are only rolled back if a step is refused. Name those in
            ``register_module(..., local_buffers=)``.
        shared_buffers: names or glob patterns of persistent buffers that are equal in all replicas without averaging,
            which would round them: constants, and target networks that an optimizer's hook updates. They are sent to
            joining groups and compared between replicas. A forward must not change them. If the script registers
            the model itself, it must pass ``advanced_by_optimizer=True``.
        check_finite: exclude a group with infinite or NaN gradients from that step. True checks all values, at the cost
            of one pass over them. "sample" checks a few thousand values per bucket on a CPU and all on a GPU, but none
            in a process with a ``GradScaler``, which must see its overflows. False averages non-finite values, as torch does.
        codec: compress the gradients, as "bf16", "int8" or "fp8". Default: the Manager's ``gradient_codec``.
        error_feedback: carry the rounding error of the codec into the next step.
        ignored: options of torch's class. ``find_unused_parameters``, ``static_graph`` and the like have no effect here.
            ``process_group``, ``device_mesh`` and ``mixed_precision`` must have their defaults.

    Raises:
        ValueError: an argument is invalid, or a tensor cannot be reduced.
        TypeError: an argument is unknown.
    """

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        *,
        bucket_cap_mb: float | None = None,
        buffers: Literal["reduce", "local"] = "reduce",
        shared_buffers: Sequence[str] = (),
        check_finite: bool | Literal["sample"] = "sample",
        codec: Codec | None = None,
        error_feedback: bool = False,
        **ignored: Any,
    ) -> None:
        nn.Module.__init__(self)  # torch's constructor would need a job-wide process group.
        self._has_started = False
        _check_torch_options(ignored)
        if buffers not in ("reduce", "local"):
            raise ValueError(f'buffers is {buffers!r}: it must be "reduce" or "local"')
        self.module = module
        patterns = [shared_buffers] if isinstance(shared_buffers, str) else shared_buffers
        shared, persistent = split_shared(persistent_buffers(module), patterns)
        self.reducer: _Reducer = _Reducer(  # pyright: ignore[reportIncompatibleVariableOverride]
            list(module.named_parameters()),
            first_bucket_bytes=FIRST_BUCKET_BYTES,
            check_finite=check_finite,
            buffers=persistent if buffers == "reduce" else (),
            local_buffers=persistent if buffers == "local" else (),
            module=module if buffers == "reduce" else None,
            error_feedback=error_feedback,
            before_gradient=self._gradient_arrives,
            late_changes=True,
            **manager.wire_options(bucket_cap_mb, codec),
        )
        self.require_backward_grad_sync = True
        """False within ``no_sync()``. May be set directly, as in torch."""
        self.device_ids = self.output_device = None
        self.dim = 0
        self.broadcast_buffers = buffers == "reduce"
        self.find_unused_parameters = self.static_graph = self.gradient_as_bucket_view = False
        self.require_forward_param_sync = True
        self.parameters_to_ignore = set[str]()
        self._inner = [
            submodule
            for submodule in module.modules()
            if isinstance(submodule, nn.parallel.DistributedDataParallel)
        ]
        """torch's wrappers within the model. They follow ``no_sync()``, which they read in their forward."""
        self._manager = manager
        self._changed_attributes = attributes_of(manager.state)
        if buffers == "local":
            manager.script_state.declared.unreduced |= {(id(place.owner), place.key) for place in persistent}
        self._watch = manager.training_loop.backward
        self._forwards = self.reducer.forwards = WeakSet[_Forward]()
        self._depth = 0
        """Number of forwards in progress."""
        self._last_synchronised = True
        """The value of ``require_backward_grad_sync`` in the last forward."""
        self._task = -1
        self._stays_local = False
        """Whether the graph task ``_task`` leaves the step open."""
        self._seen: dict[int, tuple[int, int]] = {}
        """Identity and version of each gradient after such a task, by parameter index."""
        self._declare_transient_buffers(
            are_shared=buffers == "reduce" and ignored.get("broadcast_buffers") is not False,
            follow_forwards=ignored.get("forward_sync_buffers") is not False,
        )
        manager.attach(self.reducer)
        manager.training_loop.models.append(self)
        manager.script_state.declared.unaveraged += shared
        local = [buffer.name for buffer in persistent if buffers == "local"]
        manager.script_state.adopt_model(module, local, advanced_by_optimizer=bool(shared))

    def _declare_transient_buffers(self, are_shared: bool, follow_forwards: bool) -> None:
        declared = self._manager.script_state.declared
        number = len(declared.written)
        if are_shared:
            declared.transient |= {
                f"{number}.{place.name}": place for place in transient_buffers(self.module)
            }
        # FSDP2 never broadcasts buffers.
        is_sharded = any(isinstance(parameter, DTensor) for parameter in self.module.parameters())
        are_reduced = are_shared and follow_forwards and not is_sharded
        device = self.reducer.held_parameters()[0][1].device
        written = WrittenBuffers(watched_buffers(self.module, number) if are_reduced else (), device)
        declared.written.append(written)
        include_buffers(self.reducer, written)

    # --- torch's interface -------------------------------------------------------------------------------------------

    @torch.compiler.disable(recursive=False)  # pyright: ignore[reportUntypedFunctionDecorator, reportUnknownMemberType]
    def forward(self, *inputs: Any, **named: Any) -> Any:
        """Run the inner module's forward."""
        if not torch.is_grad_enabled() and not any(
            isinstance(argument, torch.Tensor) and argument.requires_grad
            for argument in (*inputs, *named.values())
        ):
            return self.module(*inputs, **named)  # else a reentrant checkpoint, whose backward runs it again
        self._forward_begins()
        held = (
            []
            if self._last_synchronised
            else [wrapper for wrapper in self._inner if wrapper.require_backward_grad_sync]
        )
        for inner in held:
            inner.require_backward_grad_sync = False
        try:
            output = self.module(*inputs, **named)
        finally:
            self._depth -= 1
            for inner in held:
                inner.require_backward_grad_sync = True
        self._forward_ended(output)
        return output

    @contextmanager
    def no_sync(self) -> Generator[None]:
        """Only accumulate gradients within the block. Use it for all micro-batches of a step except the last."""
        before = self.require_backward_grad_sync
        self.require_backward_grad_sync = False
        try:
            yield
        finally:
            self.require_backward_grad_sync = before

    def named_children(self) -> Iterator[tuple[str, nn.Module]]:
        """As in ``nn.Module``. torch's ``get_state_dict`` and ``set_state_dict`` call this before they load anything."""
        if not self._has_started:
            prefixed_checkpoints.start_accepting()
        return super().named_children()

    def load_state_dict(self, state_dict: Mapping[str, Any], *arguments: Any, **named: Any) -> Any:
        """Load a state dict like ``nn.Module``. Also accepts the inner module's keys, without the "module." prefix."""
        if state_dict and not any(key.startswith("module.") for key in state_dict):
            return self.module.load_state_dict(state_dict, *arguments, **named)
        return super().load_state_dict(state_dict, *arguments, **named)

    def join(self, *arguments: Any, **named: Any) -> NoReturn:
        """Not supported. A group that runs out of data calls ``manager.shutdown()`` instead.

        Raises:
            RuntimeError: always.
        """
        raise RuntimeError(
            "join() is not supported: call manager.shutdown() when a group's data ends, and the other groups continue"
        )

    def register_comm_hook(self, *arguments: Any, **named: Any) -> NoReturn:
        """Not supported, because a hook would bypass the vote. Pass ``codec`` to compress gradients.

        Raises:
            RuntimeError: always.
        """
        raise RuntimeError(
            "register_comm_hook() is not supported, because a hook would bypass the vote. To compress gradients, pass codec= to "
            "DistributedDataParallel"
        )

    def join_hook(self, **named: Any) -> NoReturn:
        """Not supported. See ``join``."""
        self.join()

    def __deepcopy__(self, memo: dict[int, Any]) -> DetachedCopy:
        """Return a copy of the model that has the same keys and takes part in no step. ``AveragedModel`` needs this."""
        return DetachedCopy(deepcopy(self.module, memo))

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        """Raise TypeError: save ``.module`` or its state dict instead."""
        raise TypeError(
            "a DistributedDataParallel holds its Manager and cannot be pickled: save .module, or its state_dict()"
        )

    # --- for the Manager -------------------------------------------------------------------------------------------------

    @property
    def has_buffers(self) -> bool:
        """Whether the model has persistent buffers."""
        return bool(persistent_buffers(self.module))

    def training_starts(self) -> None:
        """Take note of the final model, just before the first step."""
        self._has_started = True
        prefixed_checkpoints.stop_accepting()
        self.reducer.note_replaced(self.module)
        if self.reducer.module is None:  # Otherwise ``attach`` has seen the module.
            self._manager.script_state.declared.add_model(self.module, "local")

    def leave_overflows_to_scaler(self) -> None:
        """Stop sampling for non-finite gradients: the GradScalers of all groups must see overflows to lower their scale."""
        if self.reducer.check_finite == "sample":
            self.reducer.stop_finite_check()

    def has_dropped_gradients(self) -> bool:
        """Return whether the script has set all gradients to None or to zero."""
        gradients = (parameter.grad for _, parameter in self.reducer.held_parameters())
        return not any(
            gradient is not None and bool(torch.count_nonzero(local_part(gradient))) for gradient in gradients
        )

    def step_ends(self, by_backward: bool) -> None:
        """Post this model's gradients, or check that they are unmodified, now that all are computed.

        Args:
            by_backward: whether the running backward ends the step.

        Raises:
            RuntimeError: the step ends after the backward, and a gradient was modified since it was computed or
                assigned. The message names the parameter and the fix.
            ValueError: a buffer can no longer be reduced.
        """
        seen = self._seen
        self._seen = {}
        self.reducer.check_buffers()
        if by_backward:
            self.reducer.flush()
            return
        parameters = self.reducer.held_parameters()
        for index, before in seen.items():
            name, parameter = parameters[index]
            if parameter.grad is not None and version(parameter.grad) != before:
                raise RuntimeError(
                    f"the gradient of {name} was changed (e.g. clipped or scaled) before it was averaged. No backward has ended "
                    "the step: all ran within no_sync(), or an earlier forward still has no backward. "
                    "Run the last backward of a step outside no_sync(), and other forwards under no_grad()"
                )
        for index, (name, parameter) in enumerate(parameters):
            gradient = parameter.grad
            if index in seen or gradient is None or version(gradient)[1] == 0:
                continue
            if torch.count_nonzero(local_part(gradient)):
                raise RuntimeError(
                    f"the gradient of {name} was assigned by hand and changed (e.g. clipped or scaled) before it was averaged. "
                    "Assigned gradients are averaged only in optimizer.step(): compute this one with loss.backward()"
                )

    # --- around a forward, hidden from torch.compile -----------------------------------------------------------------

    @untraced
    def _forward_begins(self) -> None:
        if current_task() == -1 and not self._manager.warming_up:
            _refuse_compiled_autograd()
            self._watch.forget_failed()
            self._manager.training_loop.forward_begins()
            self._changed_attributes.forward_begins()
        self._last_synchronised = self.require_backward_grad_sync
        self._depth += 1

    @untraced
    def _forward_ended(self, output: object) -> None:
        if self._manager.warming_up:
            return
        self._changed_attributes.forward_ended()
        forward = _Forward(self._last_synchronised)
        for tensor in graph_tensors(output):
            tensor.register_hook(partial(self._backward_passes, forward))
            self._forwards.add(forward)

    # --- hooks -----------------------------------------------------------------------------------------------------------

    @untraced
    def _backward_passes(self, forward: _Forward, gradient: torch.Tensor) -> None:
        """Record that the running backward has reached an output of ``forward``."""
        del gradient
        forward.task = self._watch.enter()

    def _gradient_arrives(self, index: int, parameter: torch.Tensor) -> bool:
        """Handle an accumulated gradient, on any thread. Return True if the task's further gradients need no handling."""
        task = current_task()
        if task != self._task:
            self._task = task
            self._stays_local = not self._task_ends_step()
        if self._stays_local and parameter.grad is not None:
            self._seen[index] = version(parameter.grad)
        return not self._stays_local

    @untraced
    def _task_ends_step(self) -> bool:
        """Return whether the step ends with this graph task, or with one that encloses it.

        Called for the task's first gradient in this model, and again if other tasks ran in between.
        """
        _refuse_compiled_autograd()
        task = self._watch.enter()
        if not self._manager.training_loop.gradient_arrives():
            self._watch.ends(task)  # the callback raises, because the step has already ended
            return True
        forwards = list(self._forwards)
        passed = [forward for forward in forwards if self._watch.is_running(forward.task)]
        if passed:
            synchronised = self.require_backward_grad_sync and any(
                forward_pass.synchronised for forward_pass in passed
            )
            self.reducer.hold(not synchronised)
            for forward in passed:
                forward.spent = True
                if synchronised:
                    self._watch.ends(forward.task)
            return synchronised
        if self._depth or any(not forward.spent for forward in forwards):
            self.reducer.hold(False)  # a part of the loss: the step's own backward follows
            return False
        synchronised = self.require_backward_grad_sync and self._last_synchronised
        self.reducer.hold(not synchronised)
        if synchronised:
            self._watch.ends(task)
        return synchronised


class DetachedCopy(nn.Module):
    """The result of ``copy.deepcopy`` on a wrapped model, for weight averaging, evaluation or a teacher model.

    Its gradients would not be averaged, so training it raises an error.

    Args:
        module: the copy of the inner module.
    """

    def __init__(self, module: nn.Module) -> None:
        super().__init__()
        self.module = module
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(_refuse_gradient)

    def forward(self, *inputs: Any, **named: Any) -> Any:
        """Run the inner module's forward."""
        return self.module(*inputs, **named)


def _check_torch_options(options: Mapping[str, object]) -> None:
    """Raise TypeError for a name that torch does not know either, and SettingsError for a value that cannot be honoured."""
    known = inspect.signature(nn.parallel.DistributedDataParallel).parameters
    for name, value in sorted(options.items()):
        if name in _WITHOUT_EFFECT or (name == "process_group" and value is torch.distributed.group.WORLD):
            continue
        if name not in known:
            raise TypeError(f"DistributedDataParallel has no argument {name!r}")
        if value != (default := known[name].default):
            raise SettingsError(
                f"DistributedDataParallel supports only {name}={default!r}. {_INSTEAD.get(name, 'Leave it out')}"
            )


def _refuse_gradient(parameter: torch.Tensor) -> NoReturn:
    raise RuntimeError(
        "a copy of a wrapped model is trained, and no replica would average its gradients: copy the inner module "
        "(copy.deepcopy(replicated.module)) and wrap it with a DistributedDataParallel of its own, or freeze the copy"
    )


def _refuse_compiled_autograd() -> None:
    """Reject compiled autograd. It runs no end-of-backward callbacks, which are needed to finish the step."""
    state: Any = sys.modules.get("torch._dynamo.compiled_autograd")
    if state is not None and (state.compiled_autograd_enabled or state.in_compiled_autograd_region):
        raise RuntimeError(
            "compiled autograd is not supported by DistributedDataParallel: compile the model (torch.compile) and leave the "
            "backward to autograd"
        )


PureDistributedDataParallel = DistributedDataParallel
