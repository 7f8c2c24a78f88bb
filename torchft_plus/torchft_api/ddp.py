"""The data-parallel wrapper for a loop of one's own."""

from __future__ import annotations

import sys
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, Literal, NoReturn
from weakref import WeakSet

import torch
from torch import nn

from torchft_plus.reduce.backward import current_task, untraced
from torchft_plus.reduce.codec import Codec
from torchft_plus.reduce.fingerprints import version
from torchft_plus.reduce.layout import DEFAULT_BUCKET_BYTES, FIRST_BUCKET_BYTES, MEBIBYTE
from torchft_plus.reduce.local_tensors import local_part
from torchft_plus.reduce.model_buffers import persistent_buffers
from torchft_plus.reduce.outputs import graph_tensors
from torchft_plus.reduce.reducer import GradientReducer
from torchft_plus.torchft_api.manager import Manager

_TORCH_OPTIONS = {
    "broadcast_buffers",
    "check_reduction",
    "device_ids",
    "dim",
    "find_unused_parameters",
    "gradient_as_bucket_view",
    "init_sync",
    "output_device",
    "static_graph",
}


class _Forward:
    """One forward; lives as long as the graph of its outputs."""

    __slots__ = ("__weakref__", "spent", "synchronised", "task")

    def __init__(self, synchronised: bool) -> None:
        self.synchronised = synchronised
        self.task = -1
        """The backward that has last gone through its outputs."""
        self.spent = False
        """One of those has accumulated gradients."""


class DistributedDataParallel(nn.Module):
    """Averages the gradients of ``module`` over the groups of the quorum, and over the ranks of a group that hold copies.

    Gradients are posted while backward computes them, and ``.grad`` holds the averages when ``backward()`` returns,
    whatever the forward returned. Forward, ``state_dict`` and attribute access are those of a wrapper in torchft's and
    torch's manner: the inner module is ``.module`` and its keys start with "module.".

    A step of the Manager begins with ``Optimizer.zero_grad``, a forward that may need gradients, or a gradient. It ends
    with the first backward outside ``no_sync()`` that accumulates gradients, for all wrapped models of the Manager
    together. Not so: a backward that runs inside a forward of the wrapped model, and one that goes through no output of
    a forward whose outputs still wait for theirs (a loss computed in chunks).

    Parameters that are frozen when the model is wrapped cost no traffic; unfrozen later, they simply join.

    Args:
        manager: the group's Manager.
        module: not yet used in a backward; parameters may be DTensors (FSDP2), or be wrapped with torch's DDP.
        bucket_cap_mb: size of a bucket in MiB.
        buffers: "reduce": persistent buffers (BatchNorm statistics) are averaged with each step; "local": they stay
            each replica's own, and are only put back if a step is refused.
        check_finite: leave a group with infinite or NaN gradients out of that step. True: look at all values, which costs
            a pass over them. "sample": at some thousand of each bucket, and not at all in a process with a ``GradScaler``,
            which must see its overflows. False: average them, as torch does.
        codec, error_feedback: send gradients in fewer bytes; see ``GradientReducer``.
        ignored: options of torch's class that have nothing to decide here (``find_unused_parameters``, ``static_graph`` ...):
            accepted for torchft's sake.

    Raises:
        ValueError: an argument is wrong, or a tensor cannot be reduced.
        TypeError: an argument is unknown.
    """

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        *,
        bucket_cap_mb: float = DEFAULT_BUCKET_BYTES / MEBIBYTE,
        buffers: Literal["reduce", "local"] = "reduce",
        check_finite: bool | Literal["sample"] = "sample",
        codec: Codec | None = None,
        error_feedback: bool = False,
        **ignored: Any,
    ) -> None:
        super().__init__()
        unknown = sorted(ignored.keys() - _TORCH_OPTIONS)
        if unknown:
            raise TypeError(f"DistributedDataParallel has no argument {unknown[0]!r}")
        if buffers not in ("reduce", "local"):
            raise ValueError(f'buffers is {buffers!r}: it must be "reduce" or "local"')
        if bucket_cap_mb <= 0:
            raise ValueError(f"bucket_cap_mb is {bucket_cap_mb}: it must be above 0")
        self.module = module
        persistent = persistent_buffers(module)
        self.reducer = GradientReducer(
            list(module.named_parameters()),
            bucket_bytes=max(1, round(bucket_cap_mb * MEBIBYTE)),
            first_bucket_bytes=FIRST_BUCKET_BYTES,
            check_finite=check_finite,
            buffers=persistent if buffers == "reduce" else (),
            local_buffers=persistent if buffers == "local" else (),
            module=module if buffers == "reduce" else None,
            codec=codec,
            error_feedback=error_feedback,
            before_gradient=self._gradient_arrives,
            late_changes=True,
        )
        self.require_backward_grad_sync = True
        """False within ``no_sync()``; may be set, as torch's."""
        self.device_ids = self.output_device = None
        self.dim = 0
        self.broadcast_buffers = buffers == "reduce"
        self.find_unused_parameters = self.static_graph = self.gradient_as_bucket_view = False
        self._manager = manager
        self._watch = manager.training_loop.backward
        self._forwards: WeakSet[_Forward] = WeakSet()
        self._depth = 0
        """So many forwards run."""
        self._last_synchronised = True
        """What ``require_backward_grad_sync`` was in the last forward."""
        self._task = -1
        self._stays_local = False
        """That task does not end the step."""
        self._seen: dict[int, tuple[int, int]] = {}
        """Each gradient as such a task has left it: identity and version."""
        manager.attach(self.reducer)
        manager.training_loop.models.append(self)

    # --- torch's names -------------------------------------------------------------------------------------------------

    @torch.compiler.disable(recursive=False)  # pyright: ignore[reportUntypedFunctionDecorator, reportUnknownMemberType]
    def forward(self, *inputs: Any, **named: Any) -> Any:
        """As the inner module's."""
        if not torch.is_grad_enabled() and not any(
            isinstance(one, torch.Tensor) and one.requires_grad for one in (*inputs, *named.values())
        ):
            return self.module(*inputs, **named)  # else a reentrant checkpoint, whose backward runs it again
        self._forward_begins()
        try:
            output = self.module(*inputs, **named)
        finally:
            self._depth -= 1
        self._forward_ended(output)
        return output

    @contextmanager
    def no_sync(self) -> Generator[None]:
        """Within the block backwards only accumulate: further micro-batches of the step follow."""
        before, self.require_backward_grad_sync = self.require_backward_grad_sync, False
        try:
            yield
        finally:
            self.require_backward_grad_sync = before

    def load_state_dict(self, state_dict: Mapping[str, Any], *arguments: Any, **named: Any) -> Any:
        """As ``nn.Module.load_state_dict``; also takes the keys of the inner module, without "module."."""
        if state_dict and not any(key.startswith("module.") for key in state_dict):
            return self.module.load_state_dict(state_dict, *arguments, **named)
        return super().load_state_dict(state_dict, *arguments, **named)

    def join(self, *arguments: Any, **named: Any) -> NoReturn:
        """torch's way to end with uneven data.

        Raises:
            RuntimeError: always; it says what takes its place.
        """
        raise RuntimeError(
            "join() is not offered: a group whose data has ended calls manager.shutdown(), and the others go on at once"
        )

    def register_comm_hook(self, *arguments: Any, **named: Any) -> NoReturn:
        """torch's way to change the reduction.

        Raises:
            RuntimeError: always; it says what takes its place.
        """
        raise RuntimeError(
            "register_comm_hook() is not offered: a hook would bypass the vote; to send fewer bytes pass codec= to "
            "DistributedDataParallel"
        )

    def __deepcopy__(self, memo: dict[int, Any]) -> DetachedCopy:
        """A copy of the model by itself (``AveragedModel`` makes one), with the same keys. It takes part in no step."""
        return DetachedCopy(deepcopy(self.module, memo))

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        """Raises: TypeError: always; it says what to save."""
        raise TypeError(
            "a DistributedDataParallel holds its Manager and cannot be pickled: save .module, or its state_dict()"
        )

    # --- for the Manager -------------------------------------------------------------------------------------------------

    @property
    def has_buffers(self) -> bool:
        """The model has persistent buffers."""
        return bool(persistent_buffers(self.module))

    def training_starts(self) -> None:
        """The model is final."""
        self.reducer.note_replaced(self.module)
        if self.reducer.module is None:  # Otherwise ``attach`` has seen the module.
            self._manager.ranks.add_model(self.module, "local")

    def leave_overflows_to_scaler(self) -> None:
        """The script scales its loss: infinities tell the scalers of all groups to scale less."""
        self.reducer.check_finite = self.reducer.check_finite is True

    def has_dropped_gradients(self) -> bool:
        """No gradient is left: the script has set them to None, or to zero."""
        gradients = (parameter.grad for _, parameter in self.reducer.held_parameters())
        return not any(
            gradient is not None and bool(torch.count_nonzero(local_part(gradient))) for gradient in gradients
        )

    def step_ends(self, by_backward: bool) -> None:
        """All of this model's gradients are computed: they are posted.

        Args:
            by_backward: the step ends with this very backward.

        Raises:
            RuntimeError: it does not, and a gradient is not as a backward had left it, or as it was assigned; it names the
                parameter and the mend.
            ValueError: a buffer cannot be reduced any more.
        """
        seen, self._seen = self._seen, {}
        self.reducer.check_buffers()
        if by_backward:
            self.reducer.flush()
            return
        parameters = self.reducer.held_parameters()
        for index, before in seen.items():
            name, parameter = parameters[index]
            if parameter.grad is not None and version(parameter.grad) != before:
                raise RuntimeError(
                    f"the gradient of {name} was changed (clipped or scaled, say) before it was averaged: no backward has ended "
                    "the step, since all ran within no_sync(), or since none went through the outputs of a forward that still "
                    "waits for its own; run the last backward of a step outside no_sync(), and other forwards under no_grad()"
                )
        for index, (name, parameter) in enumerate(parameters):
            gradient = parameter.grad
            if index in seen or gradient is None or version(gradient)[1] == 0:
                continue
            if torch.count_nonzero(local_part(gradient)):
                raise RuntimeError(
                    f"the gradient of {name} was assigned by hand and changed (clipped or scaled, say) before it was averaged, "
                    "which for such a gradient is in optimizer.step(): let loss.backward() compute it"
                )

    # --- around a forward; the compiler is to see none of it -----------------------------------------------------------

    @untraced
    def _forward_begins(self) -> None:
        if current_task() == -1:
            _refuse_compiled_autograd()
            self._watch.forget_failed()
            self._manager.training_loop.forward_begins()
        self._last_synchronised = self.require_backward_grad_sync
        self._depth += 1

    @untraced
    def _forward_ended(self, output: object) -> None:
        forward = _Forward(self._last_synchronised)
        for tensor in graph_tensors(output):
            tensor.register_hook(partial(self._backward_passes, forward))
            self._forwards.add(forward)

    # --- hooks -----------------------------------------------------------------------------------------------------------

    @untraced
    def _backward_passes(self, forward: _Forward, gradient: torch.Tensor) -> None:
        """An output of ``forward`` has its gradient."""
        del gradient
        forward.task = self._watch.enter()

    def _gradient_arrives(self, index: int, parameter: torch.Tensor) -> None:
        """A gradient was accumulated; on whatever thread."""
        task = current_task()
        if task != self._task:
            self._task = task
            self._stays_local = not self._task_ends_step()
        if self._stays_local and parameter.grad is not None:
            self._seen[index] = version(parameter.grad)

    @untraced
    def _task_ends_step(self) -> bool:
        """This graph task has accumulated its first gradient here (again, if others ran in between): does the step end with
        it, or with one around it?"""
        _refuse_compiled_autograd()
        task = self._watch.enter()
        if not self._manager.training_loop.gradient_arrives():
            self._watch.ends(task)  # there it is said that the step has ended already
            return True
        forwards = list(self._forwards)
        passed = [forward for forward in forwards if self._watch.is_running(forward.task)]
        if passed:
            synchronised = self.require_backward_grad_sync and any(one.synchronised for one in passed)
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
    """What ``copy.deepcopy`` makes of a wrapped model: for averages of the weights, evaluation, a teacher.

    It averages nothing, so it refuses to be trained.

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
        """As the inner module's."""
        return self.module(*inputs, **named)


def _refuse_gradient(parameter: torch.Tensor) -> NoReturn:
    raise RuntimeError(
        "a copy of a wrapped model is trained, and no replica would average its gradients: copy the inner module "
        "(copy.deepcopy(replicated.module)) and wrap it with a DistributedDataParallel of its own, or freeze the copy"
    )


def _refuse_compiled_autograd() -> None:
    """Its backward runs no callbacks at its end, so nobody could say when the averages are due."""
    state: Any = sys.modules.get("torch._dynamo.compiled_autograd")
    if state is not None and (state.compiled_autograd_enabled or state.in_compiled_autograd_region):
        raise RuntimeError(
            "compiled autograd is not supported by DistributedDataParallel: compile the model (torch.compile) and leave the "
            "backward to autograd"
        )


PureDistributedDataParallel = DistributedDataParallel
