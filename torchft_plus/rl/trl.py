"""Fault tolerance for TRL's ``GRPOTrainer``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
import trl
import xxhash
from trl.trainer.utils import RepeatSampler

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.integrations.common.support import check_version, refuse
from torchft_plus.integrations.transformers import FaultTolerantMixin

_GRPOTrainer: Any = trl.GRPOTrainer
_RepeatSampler: Any = RepeatSampler
_DIVIDED_BY_TOKENS = ("cispo", "dapo", "vespo")
"""The loss types that TRL divides by the completion tokens of all ranks of the group."""


class GRPOTrainer(FaultTolerantMixin, _GRPOTrainer):
    """A fault-tolerant replacement for ``trl.GRPOTrainer``. See ``FaultTolerantMixin``.

    Each group generates and scores completions for its own prompts, so ``generation_batch_size`` describes one group. The
    position in the prompts advances with committed steps. A group that is catching up generates nothing. If a generation
    batch lasts several steps (``num_iterations``, ``steps_per_generation``), a group that returns or resumes within one
    generates it again. By default the other groups wait for one that is down.

    Generating is a phase of the step: the other groups wait for up to ``busy_timeout``, and it counts as no stall.
    Sampling is seeded by ``seed``, the rank in the job and the position. With ``dapo``, ``cispo`` and ``vespo``, groups
    are weighted by the completion tokens of the step's first generation batch.

    These are refused: ``batch="constant"``, ``sync_ref_model``, ``use_adaptive_entropy``,
    ``log_completions_hub_repo``, iterable datasets, and resuming with another number of ranks.

    Raises:
        SettingsError: a setting is not supported. The message names it.
    """

    _own_split = "GRPOTrainer, whose completions stay in the group that has generated them"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        check_version("trl")
        require(Feature.GRPO)
        super().__init__(*args, **kwargs)
        self._buffered_round: int | None = None
        """The generation batch, counted over all epochs, whose completions TRL has buffered."""
        self._first_batch = 0
        """The number of batches before the running step, over all epochs."""
        self._generates = True

    def create_accelerator_and_postprocess(self) -> None:
        # Each group would adapt its own entropy coefficient, and upload the completions.
        names = ("use_adaptive_entropy", "log_completions_hub_repo")
        refuse({name: getattr(self.args, name) for name in names})
        super().create_accelerator_and_postprocess()

    def _get_train_sampler(self, dataset: Any = None) -> Any:
        args = self.args
        ranks = self.manager.data_world_size()
        groups = ranks // args.world_size
        return _JobSampler(
            ranks,
            data_source=self.train_dataset if dataset is None else dataset,
            mini_repeat_count=self.num_generations,
            batch_size=groups * args.generation_batch_size // self.num_generations,
            repeat_count=self.num_iterations * args.steps_per_generation,
            shuffle=self.shuffle_dataset,
            seed=args.seed,
        )

    def get_batch_samples(self, *args: Any, **kwargs: Any) -> Any:
        batches, items = super().get_batch_samples(*args, **kwargs)
        loader = self.get_train_dataloader()
        self._step = self._first_batch = loader.epoch * len(loader) + loader.batches_done - len(batches)
        self._generates = self._job.holds_state
        if not self._generates:
            self._buffered_round = None
        return batches, items

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        return super().training_step(*args, **kwargs) if self._generates else self._skip_batch()

    def _prepare_inputs(self, generation_batch: Any) -> Any:
        if not self.model.training:
            return super()._prepare_inputs(generation_batch)
        args = self.args
        current_round, place = divmod(self._step, args.steps_per_generation * self.num_iterations)
        generates = place == 0 or current_round != self._buffered_round
        if generates:
            self._buffered_inputs = None
            self._buffered_round = current_round
            # TRL seeds by the rank within the group, and a restarted group would repeat its samples.
            key = f"{args.seed} {self.manager.data_rank()} {self._step}"
            torch.manual_seed(xxhash.xxh3_64_intdigest(key.encode()))
        # Otherwise TRL derives _step from the optimizer steps, which is wrong after an epoch with a short last step.
        args.ignore_data_skip = True
        try:
            with self.manager.phase("generating") if generates else nullcontext():
                inputs = super()._prepare_inputs(generation_batch)
        finally:
            args.ignore_data_skip = False
        if self._step == self._first_batch and self.loss_type in _DIVIDED_BY_TOKENS:
            self._set_weight(float(inputs["num_items_in_batch"]))
        return inputs

    def log(self, *args: Any, **kwargs: Any) -> None:
        """Log as TRL does. Only the writer prints and saves completions."""
        self.log_completions = self.args.log_completions and self.manager.is_writer()
        super().log(*args, **kwargs)


class _JobSampler(_RepeatSampler):
    """TRL's order for a DDP job of ``ranks`` ranks, arranged for ``EpochDataLoader``.

    That loader gives each rank every ``ranks``-th index. TRL needs a consecutive part of each batch, so that the
    completions of a prompt are adjacent, and in one group.
    """

    def __init__(self, ranks: int, **options: Any) -> None:
        super().__init__(**options)
        self._ranks = ranks

    def __iter__(self) -> Iterator[int]:
        per_rank = self.batch_size * self.mini_repeat_count // self._ranks
        order = torch.tensor(list(super().__iter__())).view(-1, self._ranks, per_rank)
        return iter(order.transpose(1, 2).flatten().tolist())
