"""One rank's part of a DeepSpeed engine with ZeRO stage 1, 2 or 3. This module does not import DeepSpeed."""

from __future__ import annotations

from typing import Any

import torch

from torchft_plus.torchft_api.manager import Manager

_COUNTERS = ("global_steps", "global_samples", "skipped_steps")


class ZeroPartitions:
    """The state and the gradients of a rank. They correspond to those of the same rank in every other group.

    Args:
        engine: the result of ``deepspeed.initialize``, without offloading.
    """

    def __init__(self, engine: Any) -> None:
        self._engine, zero = engine, engine.optimizer
        self.splits_weights: bool = engine.zero_optimization_partition_weights()
        """True for stage 3."""
        self._masters: list[torch.Tensor]
        self.weights: list[torch.Tensor]
        """The flat partitions of the trained weights, in the dtype of their gradients."""
        if self.splits_weights:
            self._masters, self.weights = zero.fp32_partitioned_groups_flat, zero.fp16_partitioned_groups_flat
            self._clear_padding()
        else:
            self._masters = zero.single_partition_of_fp32_groups
            groups = zip(zero.parallel_partitioned_bit16_groups, zero.real_dp_process_group, strict=True)
            self.weights = [parts[torch.distributed.get_rank(group)] for parts, group in groups]

    def register(self, manager: Manager) -> None:
        """Register everything but the model's buffers.

        DeepSpeed's step cannot be replayed, so the other groups wait while a restarted one downloads the state.
        """
        engine, state, optimizer = self._engine, manager.state, self._engine.optimizer.optimizer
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
        state.register_values(
            "engine", lambda: {name: getattr(engine, name) for name in _COUNTERS}, vars(engine).update
        )
        if (scheduler := engine.lr_scheduler) is not None:
            state.register_values("scheduler", scheduler.state_dict, scheduler.load_state_dict)

    def gradients(self) -> list[list[torch.Tensor]]:
        """Return the pieces of each partition's gradient, which a backward at a boundary has averaged within the group."""
        found = self._engine.optimizer.averaged_gradients
        return [
            [gradient.detach() for gradient in found.get(index) or ()] for index in range(len(self.weights))
        ]

    def drop_gradients(self) -> None:
        """Let the next backward begin a new sum."""
        zero = self._engine.optimizer
        zero.averaged_gradients.update(dict.fromkeys(zero.averaged_gradients))
        zero.zero_grad()
        if self.splits_weights:
            zero.grad_partitions_flat_buffer.zero_()  # A parameter without a gradient would keep its last one.
        else:
            zero.micro_step_id = -1

    def set_gradients(self, gradients: list[torch.Tensor]) -> None:
        """Give the engine's next step one flat gradient for each partition."""
        self._engine.optimizer.averaged_gradients.update(
            {index: [gradient] for index, gradient in enumerate(gradients)}
        )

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


def _options(optimizer: Any) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in group.items() if key != "params"} for group in optimizer.param_groups
    ]


def _set_options(optimizer: Any, options: list[dict[str, Any]]) -> None:
    for group, own in zip(optimizer.param_groups, options, strict=True):
        group.update(own)
