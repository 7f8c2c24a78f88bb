"""The adapter code that torchtitan 0.2 and 0.3 share. In these versions one ``Trainer`` object holds everything.

Each version has a small class whose bases are ``FaultTolerantMixin`` and then the stock ``Trainer``. The mixin reports
the trainer's events to a ``Session``, and copies no torchtitan method.
"""

from __future__ import annotations

import pickle
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.distributed._composable.replicate import DDP
from torch.distributed.checkpoint.stateful import Stateful
from torch.utils.data import DataLoader

from torchft_plus.core.device.copies import to_device
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.manager_setup import connect
from torchft_plus.titan.setup_errors import setting_up
from torchft_plus.titan.stock.loggers import building_shared_loggers
from torchft_plus.titan.stock.port import StockPort
from torchft_plus.titan.stock.sources import with_shared_sources
from torchft_plus.titan.stock.weights import are_stock, drawing_zeros
from torchft_plus.titan.training import unfinished
from torchft_plus.titan.training.accumulation import ATTRIBUTE
from torchft_plus.titan.training.data import Batch, CommittedBatches, VirtualGroup
from torchft_plus.titan.training.port import Events, Loader
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.session import Session

_Stock: Any = Any if TYPE_CHECKING else object
IGNORE_INDEX = -100
"""The label of a token that does not count in the loss, in torch and in torchtitan."""


class FaultTolerantMixin(_Stock):
    """The trainer of one replica group. Subclasses implement what differs between torchtitan 0.2 and 0.3."""

    plugin: TitanConfig
    """The validated configuration. Set on the class before the trainer is built."""
    pipeline_normalizes_loss = True

    def __init__(self, config: Any) -> None:
        session = Session(self.plugin, self.connect, unfinished.folder_for(self.plugin, config), config)
        self.ft_session = session
        self._trains = not config.checkpoint.create_seed_checkpoint
        self._compiles = config.compile.enable
        self._micro_batches = 0
        """The calls of ``forward_backward_step`` in the running step. The vote follows the last one."""
        self._no_tokens: torch.Tensor | None = None
        """The divisor of all micro-batches in the running step, if its labels are all masked."""
        with (
            setting_up(),
            building_shared_loggers("torchtitan.components.metrics", self.plugin, session.shared_loggers),
        ):
            super().__init__(config)
        session.built(_Port(self))

    # --- the stock trainer's methods ----------------------------------------------------------------------------------

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(
            name, self.ft_session.accumulation.assigned(value) if name == ATTRIBUTE else value
        )

    def init_distributed(self) -> Any:
        """Create the process groups, and let the session check whether peers hold the state."""
        parallel_dims = super().init_distributed()
        # A user's trainer may use ``manager`` in any step, and a warm-up runs before there is one.
        self.ft_session.groups_formed(
            self.device,
            trains=self._trains,
            compiles=self._compiles,
            pipeline_degree=parallel_dims.pp,
            may_warm_up=are_stock([self]),
        )
        return parallel_dims

    def build_shares(self, build: Callable[..., Any], /, **named: Any) -> Any:
        """Build the dataloader of this group's virtual group. See ``Session.build_own_loader``."""
        return self.ft_session.build_own_loader(partial(with_shared_sources, build), **named)

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Let the session take a step. It provides the batches, so ``data_iterator`` is ignored."""
        self.ft_session.train_step()

    def stock_train_step(self, batches: Iterator[Any]) -> None:
        """Run the ``train_step`` of the underlying trainer class."""
        self._micro_batches = 0
        self._no_tokens = None
        super().train_step(batches)

    def forward_backward_step(self, **arguments: Any) -> torch.Tensor:
        """Run one micro-batch. After the last one, finish the step with the other groups."""
        divisor = arguments.get("global_valid_tokens")
        if not isinstance(divisor, torch.Tensor) and divisor == 0:
            # 0.2 passes a number if the group has several data-parallel ranks, and the session can only raise a tensor.
            if self._no_tokens is None:
                self._no_tokens = torch.zeros((), device=self.device)
            divisor = self._no_tokens
            arguments["global_valid_tokens"] = divisor
        step = self.ft_session.trainer_step
        if self.ft_session.port.overrides_step:
            step.passes(_batches_in(arguments), divisor)
        self._micro_batches += 1
        is_last = self._micro_batches == self.gradient_accumulation_steps

        def compute() -> torch.Tensor:
            # A refused attempt is repeated, and a user's method may have taken entries out of its inputs.
            inputs = arguments["input_dict"]
            copied = list(map(dict, inputs)) if isinstance(inputs, list) else dict(inputs)
            return self.compute_micro_batch(**arguments | {"input_dict": copied})

        return step.forward_backward(compute, divisor, is_last)

    def compute_micro_batch(self, **arguments: Any) -> torch.Tensor:
        """Run the ``forward_backward_step`` of the underlying trainer class."""
        labels = arguments["labels"]  # A pipeline of 0.3 gets a list.
        for one in labels if isinstance(labels, list) else [labels]:
            self.metrics_processor.ntokens_since_last_log += one.numel()
        return cast(torch.Tensor, super().forward_backward_step(**arguments))

    def should_continue_training(self) -> bool:
        """Return True until ``training.steps`` steps are committed."""
        if super().should_continue_training():
            return True
        self.ft_session.training_ended()
        return False

    def state_dict(self) -> dict[str, Any]:
        """Return torchtitan's ``train_state`` with the session's entries."""
        return super().state_dict() | self.ft_session.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load torchtitan's ``train_state`` and the session's entries."""
        super().load_state_dict(state_dict)
        self.ft_session.load_state_dict(state_dict)

    def close(self) -> None:
        """Leave the run gracefully, then close torchtitan's own components."""
        self.ft_session.close()
        super().close()

    # --- where the versions differ -----------------------------------------------------------------------------------

    @abstractmethod
    def lower_timeouts(self) -> None:
        """Apply torchtitan's training timeout to the group's collectives after the first step, if the stock loop will not."""
        ...

    @abstractmethod
    def build_checkpointer(self, **options: Any) -> Any:
        """Return a further checkpoint manager. ``options`` are fields of its config."""
        ...

    def checkpointed_parts(self) -> dict[str, Any]:
        """Return the arguments that the checkpoint managers of both versions take."""
        return {
            "dataloader": self.dataloader,
            "model_parts": self.model_parts,
            "optimizers": self.optimizers,
            "lr_schedulers": self.lr_schedulers,
            "states": {"train_state": self, **getattr(self.checkpointer, "states", {})},
            "sd_adapter": None,
        }

    @abstractmethod
    def tokens_of(self, labels: torch.Tensor) -> int:
        """Return how much one batch adds to torchtitan's ``ntokens_seen``."""
        ...

    @property
    @abstractmethod
    def training_config(self) -> Any:
        """The ``training`` table of torchtitan's config."""
        ...

    # --- for subclasses ----------------------------------------------------------------------------------------------

    def connect(self) -> Manager:
        """Create the Manager."""
        return connect(self.plugin)

    @property
    def manager(self) -> Manager:
        """The Manager of this rank. Available once training has started."""
        return self.ft_session.manager

    @property
    def share(self) -> VirtualGroup:
        """The virtual ranks whose data this group reads."""
        return self.ft_session.virtual_group

    @property
    def reader(self) -> VirtualGroupReader:
        """The reader of this group's data."""
        return self.ft_session.reader

    @property
    def batches(self) -> CommittedBatches:
        """The batches of this group's data."""
        return self.reader.batches

    @property
    def losses(self) -> list[torch.Tensor]:
        """The losses of the current step's micro-batches."""
        return self.ft_session.context.losses

    @property
    def batches_per_step(self) -> int:
        """The number of batches that one rank reads per step."""
        return self.ft_session.context.batches_per_step

    @property
    def position_name(self) -> str:
        """The name under which the Manager stores the position of this group's data."""
        return self.reader.name

    def tokens_given(self) -> int:
        """Return the tokens of the current step's batches."""
        return self.ft_session.context.tokens_of(self.batches.given)


def _batches_in(arguments: Mapping[str, Any]) -> list[Batch]:
    """Return the batches in the arguments of ``forward_backward_step``. A pipeline of 0.3 gets lists."""
    inputs = arguments["input_dict"]
    labels = arguments["labels"]
    return list(zip(inputs, labels, strict=True)) if isinstance(labels, list) else [(inputs, labels)]


class _Port(StockPort):
    """The ``TrainerPort`` of 0.2 and 0.3. A batch is a pair of inputs by name and labels."""

    def __init__(self, trainer: FaultTolerantMixin) -> None:
        # Imported late: torchtitan can be imported only after it was patched for this machine (cpu.py).
        from torchtitan.components.dataloader import DataloaderExhaustedError  # pyright: ignore[reportMissingImports]

        training = trainer.training_config
        dims = trainer.parallel_dims
        super().__init__(
            trainer.plugin,
            trainer,
            engine=trainer,
            optim=trainer,
            dims=dims,
            data_mesh="batch",
            training=training,
            checkpointer=trainer.checkpointer if trainer.checkpointer.enable else None,
        )
        self.exhausted = DataloaderExhaustedError
        self.has_global_batch = training.global_batch_size > 0
        self.defers_reduction = False
        self.moves_each_batch = True
        self.normalizes_loss = trainer.pipeline_normalizes_loss or not dims.pp_enabled
        self.pipeline_batches = getattr(trainer, "num_pipeline_parallel_microbatches", 1)
        labels = torch.empty(training.local_batch_size, training.seq_len, device="meta")
        self.micro_batch_tokens = trainer.tokens_of(labels)
        # This is 1 if the version divides its count among the context-parallel ranks, and otherwise their number.
        context_copies = trainer.tokens_of(torch.empty(dims.cp))
        self.token_copies = context_copies * dims.tp * dims.pp

    @property
    def completed_steps(self) -> int:
        return self._trainer.step

    @completed_steps.setter
    def completed_steps(self, steps: int) -> None:
        self._trainer.step = steps

    def timed(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        for inputs, labels in self._trainer.batch_generator(batches):
            self.count_throughput(-labels.numel())  # ``compute_micro_batch`` counts them instead.
            yield inputs, labels

    def loader_state(self, loader: Loader) -> Stateful:
        return LoaderState(loader)

    def stock_loader_state(self, read: Callable[[Any], Any], rank: int, ranks: int) -> dict[str, Any] | None:
        return pickle.loads(read(b"")) if LoaderState(self.loader).is_pickled else None

    def loader_format(self) -> int:
        return getattr(self.loader, "num_workers", 0)

    def may_reuse_memory(self, loader: Loader) -> bool:
        return not (isinstance(loader, DataLoader) and loader.num_workers)

    def close_loader(self, loader: Loader) -> None:
        """Do nothing, because these loaders have only worker processes, which their reader ends."""

    def tokens_of(self, batch: Any) -> int:
        labels = batch[1]
        return self._trainer.tokens_of(labels)

    def token_counts_of(self, batch: Any) -> torch.Tensor:
        labels = batch[1]
        return (labels != IGNORE_INDEX).sum().reshape(1)

    def run_step(self, step: int, batches: Iterator[Any]) -> None:
        self._trainer.step = step
        # The inputs are copied, because torchtitan puts device tensors into them.
        self._trainer.stock_train_step((dict(inputs), labels) for inputs, labels in batches)

    def drop_attempt(self) -> None:
        self._trainer.optimizers.zero_grad()

    def accumulate(
        self, batches: Sequence[Any], counts: torch.Tensor, valid_tokens: float, more_follow: bool
    ) -> torch.Tensor:
        def moved(value: Any) -> Any:
            return to_device(value, self.device) if isinstance(value, torch.Tensor) else value

        inputs = [{key: moved(value) for key, value in batch_inputs.items()} for batch_inputs, _ in batches]
        labels = [moved(batch_labels) for _, batch_labels in batches]
        pipeline = self.layout.pp > 1
        return self._trainer.compute_micro_batch(
            input_dict=inputs if pipeline else inputs[0],
            labels=labels if pipeline else labels[0],
            global_valid_tokens=torch.full((), round(valid_tokens), device=self.device),
        )

    def loss_difference(self, batch: Batch) -> str:
        return ""

    def warm_up(self, batch: Batch) -> None:
        """Run a step without the ``forward_backward_step`` of subclasses, which may expect a Manager."""
        with replaced(self._trainer, forward_backward_step=self._trainer.compute_micro_batch):
            super().warm_up(batch)

    def gradients_change_late(self) -> bool:
        """Return True under torch's DDP, or if a user's trainer overrides ``forward_backward_step``.

        DDP, which 0.2 uses for plain data parallelism, averages within the group at the end of the backward. A user's
        method may do anything after the backward.
        """
        kinds = type(self._trainer).__mro__
        owners = [kind.__module__ for kind in kinds if "forward_backward_step" in vars(kind)]
        foreign = not all(owner.startswith(("torchtitan.train", "torchft_plus.")) for owner in owners)
        return foreign or any(isinstance(part, DDP) for part in self.model_parts)

    def intercept(self, events: Events) -> None:
        """Redirect the trainer's calls, and join the run in ``checkpointer.load``.

        The trainer calls that before its first step, even if checkpoints are disabled.
        """
        super().intercept(events)

        def load_then_join(step: int = -1) -> bool:
            loaded = events.load_checkpoint(-1 if self._checkpointer is None else step)
            self._trainer.ft_session.join()
            return loaded

        self._trainer.checkpointer.load = load_then_join

    def lower_timeouts(self) -> None:
        self._trainer.lower_timeouts()


class LoaderState:
    """The state of torchtitan's dataloader as plain values."""

    def __init__(self, loader: Any) -> None:
        from torchdata.stateful_dataloader import StatefulDataLoader  # pyright: ignore[reportMissingImports]
        from torchtitan.components.dataloader import ParallelAwareDataloader  # pyright: ignore[reportMissingImports]

        self._loader = loader
        # torchtitan's class only pickles torchdata's state, and pickles are never sent over the network (P9).
        self.is_pickled = type(loader).state_dict is ParallelAwareDataloader.state_dict
        self._class: Any = StatefulDataLoader if self.is_pickled else type(loader)
        self._was_read = False

    def state_dict(self) -> dict[str, Any]:
        first = not self._was_read
        self._was_read = True
        # The first call creates an iterator, which draws a seed.
        with torch.random.fork_rng(devices=[], enabled=first):
            return self._class.state_dict(self._loader)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._class.load_state_dict(self._loader, state_dict)


def without_drawing_weights(
    trainer: FaultTolerantMixin, parallelize: Callable[..., Any]
) -> Callable[..., Any]:
    """Wrap torchtitan's ``parallelize_fn``, so that on a joiner ``init_weights`` zeroes parameters instead of sampling."""

    def init_with_zeros(model: Any, **named: Any) -> None:
        del model.init_weights
        with drawing_zeros():
            model.init_weights(**named)

    @wraps(parallelize)
    def parallelize_for_joiner(*arguments: Any, **named: Any) -> Any:
        model = parallelize(*arguments, **named)
        if trainer.ft_session.needs_no_weights and are_stock([trainer, *model.modules()]):
            model.init_weights = partial(init_with_zeros, model)
        return model

    return parallelize_for_joiner
