"""The fault-tolerant trainer for torchtitan 0.3.x."""

# Only one torchtitan can be installed where types are checked, and that is 0.4:
# pyright: reportCallIssue=false

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, cast

import torch
import torchtitan.train as entry
from torchtitan.config.override import apply_overrides
from torchtitan.distributed import utils as dist_utils
from torchtitan.trainer import Trainer

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.adapters import StockLoaders
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.conversion import torchtitan_validation
from torchft_plus.titan.stock import outputs
from torchft_plus.titan.stock.mixin import FaultTolerantMixin, LoaderState, without_drawing_weights
from torchft_plus.titan.stock.sources import with_shared_sources
from torchft_plus.titan.v03.config import trainer_config
from torchft_plus.titan.v03.function import with_trainer


class FaultTolerantTrainer(FaultTolerantMixin, Trainer):
    """torchtitan 0.3's trainer, reading one virtual group's data and committing steps through a quorum."""

    def __init__(self, config: Any) -> None:
        parallelize = without_drawing_weights(self, config.model_spec.parallelize_fn)
        config.model_spec = dataclasses.replace(config.model_spec, parallelize_fn=parallelize)
        super().__init__(config)
        config.profiler = outputs.with_job_profiler(config.profiler, self.ft_session)
        outputs.copy_saved_config(self.plugin, config.dump_folder, config.debug.save_config_file)
        self._first_step: int | None = None

    @property
    def tokenizer(self) -> Any:
        """The tokenizer. Its setter is a hook that runs after config overrides and before the dataloader is built."""
        return self._tokenizer

    @tokenizer.setter
    def tokenizer(self, tokenizer: Any) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self._tokenizer = tokenizer
        self.config.dataloader = sharded(self.config.dataloader, self.build_shares)

    def build_checkpointer(self, **options: Any) -> Any:
        """See the mixin."""
        job: Any = self.config
        config = type(job.checkpoint)(enable=True, **options)
        return config.build(base_folder="", **self.checkpointed_parts())

    def tokens_of(self, labels: torch.Tensor) -> int:
        """Count the labels that remain on a rank after context parallelism has split them, as torchtitan 0.3 does."""
        return labels.numel() // self.parallel_dims.cp

    @property
    def training_config(self) -> Any:
        """See the mixin."""
        return self.config.training

    def train_step(self, data_iterator: Any) -> None:
        """See the mixin."""
        if self._first_step is None:
            self._first_step = self.step
        super().train_step(data_iterator)

    def lower_timeouts(self) -> None:
        """See the mixin. The stock loop does this after its first step, which a group that joins later skips."""
        if self.step != self._first_step:
            seconds = self.config.comm.train_timeout_seconds
            dist_utils.set_pg_timeouts(timeout=timedelta(seconds=seconds), parallel_dims=self.parallel_dims)


def sharded(config: Any, build_shares: Callable[..., Any]) -> Any:
    """Return a copy of the dataloader config that builds the loader for one virtual group's data."""
    base = cast(type[Any], type(config))

    class Sharded(base):
        def build(self, **named: Any) -> Any:
            return build_shares(super().build, **named)

    values = {f.name: getattr(config, f.name) for f in dataclasses.fields(config)}
    return Sharded(**values)


def settings(config: TitanConfig) -> Any:
    """Build torchtitan's config for the fault-tolerant trainer or, if fault tolerance is off, for the stock one.

    Raises:
        ConfigError: torchtitan rejected a value.
    """
    with torchtitan_validation():
        made = config.made or trainer_config(config)
        if config.fault_tolerance.enable and not made.training.disable_cuda_graphs:
            raise ConfigError(
                "training.disable_cuda_graphs is false, but gradient hooks do not run in a CUDA graph replay: remove"
                " the setting."
            )
        return with_trainer(made, FaultTolerantTrainer) if config.fault_tolerance.enable else made


def stock_loaders(settings: Any) -> StockLoaders:
    """See ``Adapter``."""
    if settings.override.imports:
        apply_overrides(settings.override, settings)
    batch_size = settings.training.local_batch_size
    if settings.parallelism.pipeline_parallel_degree > 1:
        batch_size = settings.parallelism.pipeline_parallel_microbatch_size
    build = partial(
        with_shared_sources,
        settings.dataloader.build,
        tokenizer=settings.tokenizer.build(tokenizer_path=settings.hf_assets_path),
        seq_len=settings.training.seq_len,
        local_batch_size=batch_size,
        snapshot_every_n_steps=1,
    )
    return StockLoaders(build, LoaderState, lambda loader: loader.state_dict())


def train(config: TitanConfig, settings: Any) -> None:
    """Train with the stock entry point."""

    class ConfigManager:
        def parse_args(self) -> Any:
            return settings

    FaultTolerantTrainer.plugin = config
    entry.ConfigManager = ConfigManager  # pyright: ignore[reportAttributeAccessIssue]
    outputs.start_structured_log(config, settings)
    entry.main()
