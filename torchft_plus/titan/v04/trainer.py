"""The fault-tolerant trainer for torchtitan 0.4 and later.

``settings`` puts ``FaultTolerantTrainer`` in front of the recipe's trainer class, and ``train`` runs torchtitan's own entry
point with it. That trainer and its engine report their events to a ``Session``.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import torch
import torchtitan.train as entry
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.config import Configurable, apply_overrides
from torchtitan.models.common.aux_loss import AuxLoss
from torchtitan.trainer import Trainer
from torchtitan.training_engine import ForwardBackwardResult, TrainingEngine

from torchft_plus.core.config import ConfigError
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import Left
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.adapters import StockLoaders
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.conversion import torchtitan_validation
from torchft_plus.titan.fields import with_members
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.stock import outputs
from torchft_plus.titan.stock.weights import are_stock, drawing_zeros, is_wrapped
from torchft_plus.titan.training import unfinished
from torchft_plus.titan.training.accumulation import ATTRIBUTE
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.training.step_batches import StepBatches
from torchft_plus.titan.v04.backward import Backward
from torchft_plus.titan.v04.config import trainer_config
from torchft_plus.titan.v04.hooks import refuse_unknown_hooks, with_loss_mesh
from torchft_plus.titan.v04.installed import TITAN
from torchft_plus.titan.v04.loader_state import LoaderState, to_stock, write_cursors_as_json
from torchft_plus.titan.v04.port import Port
from torchft_plus.titan.v04.refusals import refuse_batch_losses, refuse_cuda_graphs
from torchft_plus.titan.v04.sources import with_shared_sources


def settings(config: TitanConfig) -> Any:
    """Build torchtitan's config for the fault-tolerant trainer or, if fault tolerance is off, for the stock one.

    Raises:
        ConfigError: torchtitan rejected a value, or a feature cannot be used with fault tolerance.
    """
    with torchtitan_validation():
        made: Any = config.made or trainer_config(config)
        if not config.fault_tolerance.enable:
            return made
        refuse_cuda_graphs(config, made)
        TITAN.refuse_features(made)
        refuse_batch_losses(config, made)
        trainer = type(
            made._owner.__name__, _around(made._owner, FaultTolerantTrainer, _StockStep), {"plugin": config}
        )
        return with_members(made, _owner=trainer)


def train(config: TitanConfig, settings: Any) -> None:
    """Train with the stock entry point."""
    outputs.start_structured_log(config, settings)
    with replaced(entry, ConfigLoader=lambda: SimpleNamespace(load=lambda: settings)):
        entry.main()


class FaultTolerantTrainer(Trainer):
    """The trainer of one replica group. It precedes the recipe's trainer class among the trainer's bases."""

    plugin: TitanConfig
    """The validated configuration. Set on the class before the trainer is built."""

    def __init__(self, config: Any) -> None:
        session = Session(
            self.plugin, unfinished_folder=unfinished.folder_for(self.plugin, config), config=config
        )
        self.ft_session = session
        # The stock constructor builds the engine from this attribute, so the class carries the session to it.
        bases = _around(self.engine_cls, FaultTolerantEngine, _StockBackward)
        members = {"ft_session": session, "ft_trainer": self}
        self.engine_cls = cast(Any, type(self.engine_cls.__name__, bases, members))
        write_cursors_as_json()
        with setting_up(), TITAN.patch_loggers(session):
            super().__init__(config)
        if not isinstance(self.engine, FaultTolerantEngine):
            raise ConfigError(
                f"{type(self).__name__} builds its engine directly: set the class attribute engine_cls, and build the"
                " engine by calling self.engine_cls."
            )
        refuse_unknown_hooks(self.plugin, self.engine.optim.optimizers)
        port = TITAN.make_port(session, self)
        self.engine.ft_backward = Backward(session, port, self.engine)
        session.built(port)
        config.profiler = outputs.with_job_profiler(config.profiler, session)
        outputs.copy_saved_config(self.plugin, config.dump_folder, config.debug.save_config_file)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(
            name, self.ft_session.accumulation.assigned(value) if name == ATTRIBUTE else value
        )

    @property
    def manager(self) -> Manager:
        """The Manager of this rank. Available once training has started."""
        return self.ft_session.manager

    def train(self) -> None:
        """Train. Return normally if the group leaves, because only then does 0.5 close the trainer."""
        try:
            super().train()
        except SystemExit as end:
            is_graceful = end.code == 0 or isinstance(end, Left)
            if not is_graceful:
                raise
        except Exception as error:
            self.ft_session.raised(error)
            raise

    def build_checkpointer(self, **options: Any) -> Any:
        """Return a checkpoint manager that the engine does not see. ``options`` are fields of its config."""
        engine: Any = self.engine
        with replaced(engine, config=SimpleNamespace(checkpointer=CheckpointManager.Config(**options))):
            TrainingEngine._initialize_checkpointer(  # pyright: ignore[reportPrivateUsage]
                engine, extra_states=engine.ft_extra_states, sd_adapter=None
            )
        return vars(engine).pop("checkpointer")

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Let the session take a step. It provides the batches, so ``data_iterator`` is ignored."""
        self.ft_session.train_step()

    def stock_train_step(self, batches: Iterator[Any]) -> None:
        """Run the ``train_step`` of the underlying trainer class."""
        super().train_step(batches)

    def should_continue_training(self) -> bool:
        """Return True until ``training.steps`` steps are committed."""
        if super().should_continue_training():
            return True
        self.ft_session.training_ended()
        return False

    def close(self) -> None:
        """Leave the run gracefully, then close torchtitan's own components."""
        self.ft_session.close()
        super().close()


class FaultTolerantEngine(TrainingEngine):
    """Reports the engine's events to the session. It precedes the trainer's ``engine_cls`` among the engine's bases."""

    ft_session: Session
    ft_trainer: Trainer
    ft_backward: Backward

    def __init__(self, config: Any, *arguments: Any, **named: Any) -> None:
        # Logged auxiliary losses are divided by these counts, which an earlier incarnation in this process has left.
        AuxLoss._group_counts.clear()  # pyright: ignore[reportPrivateUsage]
        super().__init__(config, *arguments, **named)
        compiles = bool(TITAN.value_of(config, "model.local_compile_regions"))
        self.ft_session.groups_formed(
            self.device,
            trains=not config.create_seed_checkpoint,
            compiles=compiles,
            pipeline_degree=self.parallelism_context.pp,
        )
        # Overrides have been applied by now, and the trainer builds its loggers and its dataloader next.
        TITAN.refuse_features(config)
        TITAN.configure_loggers(config, self.ft_session)
        is_pipelined = self.parallelism_context.pp_enabled
        pipeline_batches = TITAN.value_of(config, "parallelism.num_pp_microbatches") if is_pipelined else 1
        config.dataloader = _for_virtual_group(config.dataloader, self.ft_session, pipeline_batches)

    def initialize(self, **named: Any) -> None:
        """Build the model and the optimizers. A joiner skips the random initialization."""
        parts = (self, self.ft_trainer, *_configs_in(self.model_config))
        skips_drawing = self.ft_session.needs_no_weights and are_stock(parts)
        with with_loss_mesh(self.parallelism_context), drawing_zeros() if skips_drawing else nullcontext():
            super().initialize(**named)

    def _initialize_checkpointer(self, **named: Any) -> None:
        # A returning group receives these also if checkpoints are disabled, and torchtitan then drops them.
        self.ft_extra_states = named.get("extra_states") or {}
        super()._initialize_checkpointer(**named)

    def load_checkpoint(self) -> bool:
        """Load a checkpoint if there is one, and join the run."""
        loaded = super().load_checkpoint()
        if self.config.checkpointer is None:
            loaded = self.ft_session.load_checkpoint(-1) or loaded
        self.ft_session.join()
        return loaded

    def forward_backward(self, **named: Any) -> ForwardBackwardResult:
        """Run the step's forwards and backwards, and finish its gradients with the other groups."""
        return self.ft_backward.around_engine(super().forward_backward, named)

    def optim_step(self) -> torch.Tensor:
        """Update the weights, and return the gradient norm even if it is not finite."""
        return self._ft_port.real_norm(super().optim_step())

    def state_dict(self) -> dict[str, Any]:
        """Return torchtitan's ``train_state`` with the session's entries."""
        return super().state_dict() | self.ft_session.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load torchtitan's ``train_state`` and the session's entries."""
        super().load_state_dict(state_dict)
        self.ft_session.load_state_dict(state_dict)

    @property
    def _ft_port(self) -> Port:
        return cast(Port, self.ft_session.port)


class _StockStep(Trainer):
    """Follows a user's trainer class among the trainer's bases, and so sees what that passes to torchtitan's."""

    ft_session: Session

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        self.ft_session.accumulation.was_read_early = False  # That was torchtitan's constructor.

    def __getattribute__(self, name: str) -> Any:
        if name == ATTRIBUTE and self.ft_session.accumulation.is_building:
            self.ft_session.accumulation.was_read_early = True
        return super().__getattribute__(name)

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Use placeholders if no code of the user's gets the batches."""
        if isinstance(data_iterator, StepBatches) and not is_wrapped(self.engine, "forward_backward"):
            data_iterator.hide()
        super().train_step(data_iterator)


class _StockBackward(TrainingEngine):
    """Follows a user's engine class among the engine's bases."""

    ft_backward: Backward

    def forward_backward(self, **named: Any) -> ForwardBackwardResult:
        """Finish the gradients with the other groups here, so that the user's method goes on with the whole job's."""
        return self.ft_backward.within_engine(super().forward_backward, named)


def _around(kind: type, before: type, after: type) -> tuple[type, ...]:
    """Return the bases that put ``kind`` between two subclasses of torchtitan's class, unless it is that class."""
    return (before, after) if issubclass(after, kind) else (before, kind, after)


def _configs_in(model: Any) -> list[object]:
    return [part for _, part, _, _ in model.traverse(Configurable.Config, recurse=True)]


def _for_virtual_group(config: Any, session: Session, pipeline_batches: int) -> Any:
    """Return a copy of the dataloader config that builds the loader for one virtual group's data."""

    def build(_: object, **named: Any) -> Any:
        ahead = session.batches_to_prefetch(named["dp_world_size"]) * pipeline_batches
        loader_config = _with_prefetch(with_shared_sources(config), ahead)
        return session.build_own_loader(loader_config.build, **named)

    return with_members(config, build=build)


def _with_prefetch(config: Any, batches: int) -> Any:
    """Return a dataloader's config with which Grain's thread reads at least this many batches ahead.

    The step of a trainer's subclass does not read ahead (``Context.reads_ahead``), so the device would be idle while it
    reads. A loader without such a thread is left as it is, because that trainer may change it between two steps.
    """
    if not 0 < getattr(config, "num_prefetch_microbatches", 0) < batches:
        return config
    config = copy.copy(config)
    config.num_prefetch_microbatches = batches
    return config


def stock_loaders(settings: Any) -> StockLoaders:
    """Return the stock job's dataloaders, without building a trainer. See ``Adapter``."""
    if settings.override.imports:
        apply_overrides(settings.override, settings)
    write_cursors_as_json()
    build = partial(
        with_shared_sources(settings.dataloader).build,
        tokenizer=settings.tokenizer.build(tokenizer_path=settings.hf_assets_path),
        max_context_length=TITAN.value_of(settings, "training.max_context_length"),
        num_tokens_per_microbatch=settings.training.num_tokens_per_microbatch_per_dp_rank,
        **TITAN.dataloader_arguments(settings),
    )
    return StockLoaders(build, LoaderState, lambda loader: to_stock(loader.state_dict()))
