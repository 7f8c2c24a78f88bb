"""The fault-tolerant trainer for torchtitan 0.2.x."""

# Only one torchtitan can be installed where types are checked, and that is 0.4:
# pyright: reportAttributeAccessIssue=false, reportUntypedBaseClass=false, reportCallIssue=false

from __future__ import annotations

import dataclasses
import importlib
from datetime import timedelta
from functools import partial
from typing import Any, Literal, cast

import torch
import torchtitan.train as stock
from torchtitan.distributed import utils as dist_utils

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.spellings import respell
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.adapters import StockLoaders
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.conversion import torchtitan_validation
from torchft_plus.titan.stock import outputs
from torchft_plus.titan.stock.mixin import FaultTolerantMixin, LoaderState, without_drawing_weights
from torchft_plus.titan.stock.sources import with_shared_sources
from torchft_plus.titan.v02.config import job_config


class FaultTolerantTrainer(FaultTolerantMixin, stock.Trainer):
    """torchtitan 0.2's trainer, reading one virtual group's data and committing steps through a quorum."""

    pipeline_normalizes_loss = False

    @property
    def train_spec(self) -> Any:
        """The stock trainer's components, with a dataloader that reads this group's virtual group."""
        return self._train_spec

    @train_spec.setter
    def train_spec(self, spec: Any) -> None:
        build = spec.build_dataloader_fn
        self._train_spec = dataclasses.replace(
            spec,
            parallelize_fn=without_drawing_weights(self, spec.parallelize_fn),
            build_dataloader_fn=None if build is None else partial(self.build_shares, build),
        )

    def train(self) -> None:
        """Train with profilers that follow the run's steps."""
        job = self.job_config.job
        outputs.copy_saved_config(self.plugin, job.dump_folder, job.save_config_file)
        following = partial(outputs.job_profiler, self.ft_session)
        with replaced(
            stock,
            maybe_enable_profiling=partial(following, stock.maybe_enable_profiling),
            maybe_enable_memory_snapshot=partial(following, stock.maybe_enable_memory_snapshot),
        ):
            super().train()

    def build_checkpointer(self, **options: Any) -> Any:
        """See the mixin."""
        config = type(self.job_config.checkpoint)(enable=True, **options)
        return stock.CheckpointManager(checkpoint_config=config, **self.checkpointed_parts())

    def tokens_of(self, labels: torch.Tensor) -> int:
        """Count the labels as they come from the dataloader, as torchtitan 0.2 does."""
        return labels.numel()

    @property
    def training_config(self) -> Any:
        """See the mixin."""
        return self.job_config.training

    def lower_timeouts(self) -> None:
        """See the mixin. The stock loop does this at step 1, which a group that joins later never runs."""
        if self.step != 1:
            seconds = self.job_config.comm.train_timeout_seconds
            dist_utils.set_pg_timeouts(timedelta(seconds=seconds), self.parallel_dims)


def settings(config: TitanConfig) -> Any:
    """Build torchtitan's config.

    Raises:
        ConfigError: torchtitan rejected a value.
    """
    try:
        with torchtitan_validation():
            result = job_config(config)
            _check_model(result)
            return result
    except ImportError as error:
        raise ConfigError(f"torchtitan cannot import a module that the run file names: {error}") from error


def _check_model(settings: Any) -> None:
    if settings.experimental.custom_import:
        importlib.import_module(settings.experimental.custom_import)
    name = settings.model.name
    flavor = settings.model.flavor
    try:
        flavors = stock.train_spec_module.get_train_spec(name).model_args
    except (ValueError, ImportError) as error:
        raise ConfigError(
            f"model.name is {name!r}, which torchtitan 0.2 cannot load here ({error})."
        ) from error
    settings.model.flavor = respell(flavor, cast(Any, Literal)[*flavors])
    if settings.model.flavor not in flavors:
        raise ConfigError(f"model.flavor is {flavor!r}, expected one of {', '.join(flavors)} for {name}.")


def stock_loaders(settings: Any) -> StockLoaders:
    """See ``Adapter``."""
    spec: Any = stock.train_spec_module.get_train_spec(settings.model.name)
    tokenizer = spec.build_tokenizer_fn(settings) if spec.build_tokenizer_fn else None
    build = partial(with_shared_sources, spec.build_dataloader_fn, tokenizer=tokenizer, job_config=settings)
    return StockLoaders(build, LoaderState, lambda loader: loader.state_dict())


def train(config: TitanConfig, settings: Any) -> None:
    """Train with the stock entry point. If fault tolerance is off, use the stock trainer."""

    class ConfigManager:
        def parse_args(self) -> Any:
            return settings

    stock.ConfigManager = ConfigManager
    FaultTolerantTrainer.plugin = config
    stock.main(FaultTolerantTrainer if config.fault_tolerance.enable else stock.Trainer)
