"""One rank's part of a DeepSpeed engine: its state and its gradients. This module does not import DeepSpeed.

Ranks with the same index hold the same part in every group.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.support import refuse
from torchft_plus.scripting.torchft_api.manager import Manager

_COUNTERS = ("global_steps", "global_samples", "skipped_steps")


def partitions_of(engine: Any) -> ZeroPartitions | WholeParameters:
    """Return this rank's part of ``engine``, the result of ``deepspeed.initialize``."""
    if not engine.zero_optimization_stage():
        return WholeParameters(engine)
    return OffloadedPartitions(engine) if engine.zero_use_cpu_optimizer() else ZeroPartitions(engine)


class ZeroPartitions:
    """A rank of ZeRO stage 1, 2 or 3, without offloading."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        zero = engine.optimizer
        self.splits_weights: bool = engine.zero_optimization_partition_weights()
        """True for stage 3."""
        self._masters: list[torch.Tensor]
        self.weights: list[torch.Tensor]
        """The flat partitions of the trained weights, in the dtype of their gradients."""
        if self.splits_weights:
            self._masters = zero.fp32_partitioned_groups_flat
            self.weights = zero.fp16_partitioned_groups_flat
            self._clear_padding()
        else:
            self._masters = zero.single_partition_of_fp32_groups
            groups = zip(zero.parallel_partitioned_bit16_groups, zero.real_dp_process_group, strict=True)
            self.weights = [parts[torch.distributed.get_rank(group)] for parts, group in groups]

    def register(self, manager: Manager) -> None:
        """Register everything but the model's buffers.

        DeepSpeed's step cannot be replayed, so the other groups wait while a restarted one downloads the state.
        """
        engine = self._engine
        state = manager.state
        optimizer = self._engine.optimizer.optimizer
        parameters = dict(engine.module.named_parameters())
        masters = {str(index): master for index, master in enumerate(self._masters)}
        manager.set_rank_local(parameters.values())  # DeepSpeed keeps the ranks of a group consistent.
        if self.splits_weights:
            state.register_tensors(
                "model", lambda: {name: parameter.ds_tensor for name, parameter in parameters.items()}
            )
            # Between its steps, this optimizer lists no parameters.
            state.register_state_dict(
                "optimizer",
                lambda: {name: optimizer.state.get(master, {}) for name, master in masters.items()},
                lambda states: optimizer.state.update(
                    {masters[name]: master_state for name, master_state in states.items()}
                ),
            )
            state.register_values(
                "optimizer options",
                lambda: _options(optimizer),
                lambda values: _set_options(optimizer, values),
            )
        else:
            state.register_tensors("model", lambda: parameters)
            state.register_optimizer("optimizer", optimizer)
        state.register_tensors("masters", lambda: masters)
        _register_progress(manager, engine)

    def gradients(self) -> list[list[torch.Tensor]]:
        """Return the pieces of each partition's gradient, which a backward at a boundary has averaged within the group."""
        found = self._engine.optimizer.averaged_gradients
        return [
            [gradient.detach() for gradient in found.get(index) or ()] for index in range(len(self.weights))
        ]

    def take_gradients(self) -> list[torch.Tensor]:
        """Return a gradient for each of ``weights``, and reset the engine's accumulated gradients."""
        gradients = [torch.cat([piece.reshape(-1) for piece in pieces]) for pieces in self.gradients()]
        self.drop_gradients()
        return gradients

    def drop_gradients(self) -> None:
        """Let the next backward begin a new sum."""
        zero = self._engine.optimizer
        zero.averaged_gradients.update(dict.fromkeys(zero.averaged_gradients))
        zero.zero_grad()
        if self.splits_weights:
            zero.grad_partitions_flat_buffer.zero_()  # A parameter without a gradient would keep its last one.
        else:
            zero.all_grad_tensors.update(dict.fromkeys(zero.all_grad_tensors))
            zero.micro_step_id = -1

    def step_with(self, gradients: list[torch.Tensor], step: Callable[[], object]) -> None:
        """Call the engine's ``step`` with a gradient for each of ``weights``. This empties the list."""
        self._engine.optimizer.averaged_gradients.update(
            {index: [gradient] for index, gradient in enumerate(gradients)}
        )
        gradients.clear()  # DeepSpeed frees each one as it goes.
        step()

    def weights_were_replaced(self) -> None:
        """Under stage 3, gather again the parameters that stay gathered between steps. This is a collective."""
        if self.splits_weights:
            zero = self._engine.optimizer
            zero.parameter_offload.partition_all_parameters()
            if kept := zero.persistent_parameters:
                kept[0].all_gather(kept)

    @torch.no_grad()
    def _clear_padding(self) -> None:
        """Stage 3 leaves the padding of its partitions uninitialized, so it would differ between the groups."""
        rank = torch.distributed.get_rank()
        for parameter in self._engine.module.parameters():
            parameter.ds_tensor[max(0, parameter.ds_numel - rank * len(parameter.ds_tensor)) :] = 0
        for master, weights in zip(self._masters, self.weights, strict=True):
            master.copy_(weights)


class OffloadedPartitions(ZeroPartitions):
    """A rank whose optimizer runs on the CPU. A backward leaves the gradients there, as ``grad`` of the master weights.

    The groups average them on the device of the weights, like all other gradients.
    """

    def __init__(self, engine: Any) -> None:
        super().__init__(engine)
        _keep_groups_when_loading(engine.basic_optimizer)

    def gradients(self) -> list[list[torch.Tensor]]:
        if (device := self.weights[0].device).type != "cpu":
            torch.accelerator.synchronize(device)  # DeepSpeed's copies to the CPU are asynchronous.
        return [[host.to(weights)] for host, weights in zip(self._on_host(), self.weights, strict=True)]

    def drop_gradients(self) -> None:
        super().drop_gradients()
        zero = self._engine.optimizer
        zero.reset_cpu_buffers()
        # Stages 1 and 2 use these sets to track which parameters have an accumulated gradient.
        for name in ("_offload_accumulated_param_ids", "_offload_partition_only_param_ids"):
            getattr(zero, name, set[int]()).clear()
        self._clear_host()

    def step_with(self, gradients: list[torch.Tensor], step: Callable[[], object]) -> None:
        zero = self._engine.optimizer
        _forget_bias_correction(zero.optimizer)
        if self.splits_weights:
            prepare = zero._pre_step

            # DeepSpeed 0.20 first clears the gradients that no backward has written.
            def prepare_and_give() -> None:
                prepare()
                self._give(gradients, zero.fp16_groups)

            with replaced(zero, _pre_step=prepare_and_give):
                step()
        else:
            self._give(gradients, zero.params_in_partition)
            step()
        self._clear_host()

    def _give(self, gradients: list[torch.Tensor], parameters: list[list[torch.Tensor]]) -> None:
        """Copy the averaged gradients to the CPU, and set the norms that DeepSpeed uses for clipping.

        DeepSpeed combines one norm per parameter. The norm of each partition is assigned to its first parameter,
        and zero to the others, which gives the same total.
        """
        zero = self._engine.optimizer
        for host, own in zip(self._on_host(), parameters, strict=True):
            norm = torch.linalg.vector_norm(gradients[0], dtype=torch.float32).cpu()
            host.copy_(gradients.pop(0))
            norms = dict.fromkeys(map(zero.get_param_id, own), torch.zeros(()))
            zero.norm_for_param_grads.update(norms | dict.fromkeys(list(norms)[:1], norm))

    def _on_host(self) -> list[torch.Tensor]:
        return [master.grad for master in self._masters if master.grad is not None]

    def _clear_host(self) -> None:
        """Zero the CPU gradients, so that an unused parameter does not keep its previous gradient."""
        for gradient in self._on_host():
            gradient.zero_()


class WholeParameters:
    """A rank of stage 0, which holds the whole model and optimizer. The methods are those of ``ZeroPartitions``."""

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._parameters: dict[str, torch.Tensor] = dict(engine.module.named_parameters())
        self.weights = self._trained()

    def register(self, manager: Manager) -> None:
        """See ``ZeroPartitions``."""
        engine = self._engine
        optimizer = self._engine.basic_optimizer
        manager.set_rank_local(self._parameters.values())
        manager.state.register_tensors("model", lambda: self._parameters)
        manager.state.register_optimizer("optimizer", optimizer)
        if engine.optimizer is not optimizer:  # With bf16, it updates float32 copies.
            masters = [master for group in optimizer.param_groups for master in group["params"]]
            manager.state.register_tensors(
                "masters", lambda: {str(index): master for index, master in enumerate(masters)}
            )
        _register_progress(manager, engine)

    def take_gradients(self) -> list[torch.Tensor]:
        """See ``ZeroPartitions``."""
        has_changed = list(map(id, self._trained())) != list(map(id, self.weights))
        refuse(
            {"freezing or unfreezing parameters while DeepSpeed's stage 0 trains": has_changed},
            "Train without DeepSpeed",
        )
        gradients = [torch.zeros_like(one) if one.grad is None else one.grad for one in self.weights]
        for weight in self.weights:
            weight.grad = None
        return gradients

    def step_with(self, gradients: list[torch.Tensor], step: Callable[[], object]) -> None:
        """See ``ZeroPartitions``."""
        for weight, gradient in zip(self.weights, gradients, strict=True):
            weight.grad = gradient
        gradients.clear()
        step()

    def weights_were_replaced(self) -> None:
        """Do nothing, because stage 0 keeps no gathered copies of the weights."""

    def _trained(self) -> list[torch.Tensor]:
        return [parameter for parameter in self._parameters.values() if parameter.requires_grad]


def _register_progress(manager: Manager, engine: Any) -> None:
    manager.state.register_values(
        "engine", lambda: {name: getattr(engine, name) for name in _COUNTERS}, vars(engine).update
    )
    if (scheduler := engine.lr_scheduler) is not None:
        manager.state.register_values("scheduler", scheduler.state_dict, scheduler.load_state_dict)


def _keep_groups_when_loading(optimizer: Any) -> None:
    """Make ``load_state_dict`` update the parameter groups in place instead of replacing them.

    Accelerate's CPU optimizer shares these groups with the script's optimizer and its scheduler. If they were
    replaced, the scheduler would no longer change the learning rate of a resumed run.
    """
    groups = list(optimizer.param_groups)

    def restore(_: object) -> None:
        for group, loaded in zip(groups, optimizer.param_groups, strict=True):
            group.update(loaded)
        optimizer.param_groups = list(groups)

    optimizer.register_load_state_dict_post_hook(restore)


def _forget_bias_correction(optimizer: Any) -> None:
    """Force ``DeepSpeedCPUAdam`` to recompute its bias correction from the step count in the next step.

    Its native code caches ``beta ** step`` and updates it by multiplication. A restarted group has no cache and
    calls ``pow``, which rounds differently, so the groups would diverge. A dummy update resets the cache.
    """
    if native := getattr(optimizer, "ds_opt_adam", None):
        step = 0
        rate = 0.0
        betas = (0.0, 0.0)
        epsilon = 1.0
        decay = 0.0
        native.adam_update(optimizer.opt_id, step, rate, *betas, epsilon, decay, False, *torch.zeros(4, 1))


def _options(optimizer: Any) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups
    ]


def _set_options(optimizer: Any, options: list[dict[str, Any]]) -> None:
    for group, own in zip(optimizer.param_groups, options, strict=True):
        group.update(own)
