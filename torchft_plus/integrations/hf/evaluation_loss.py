"""Gives Trainer's evaluation the loss that it has in the stock job.

There, one batch of each rank makes a round, and each loss is divided by the tokens of its round. A group evaluates the same
batches in the same order, but in shorter rounds. So each batch is recorded, and the stock job's mean is computed afterwards.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import transformers
from accelerate.utils import gather_object
from torch.utils.data import SequentialSampler

from torchft_plus.core.process.code_origin import is_library_code
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.known_code import is_library_model
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.integrations.hf.token_weights import LossForm, observe_evaluation


class Batch(NamedTuple):
    """One rank's batch. ``total`` is its loss, times the number that it was divided by."""

    total: float
    tokens: float


def stock_losses(batches: Sequence[Batch], padding: Sequence[float], ranks: int) -> list[float]:
    """Return the loss of each batch in a job of ``ranks`` ranks. ``padding`` has the tokens of batches that fill the last round."""
    tokens = [*(batch.tokens for batch in batches), *itertools.islice(itertools.cycle(padding), ranks)]
    rounds = [sum(tokens[start : start + ranks]) for start in range(0, len(batches), ranks)]
    return [batch.total / (rounds[index // ranks] or math.nan) for index, batch in enumerate(batches)]


def reads_in_order(loader: Any) -> bool:
    """Return whether Accelerate's ``loader`` reads a map-style dataset from its first sample to its last."""
    batches = getattr(loader, "batch_sampler", None)
    sampler = getattr(getattr(batches, "batch_sampler", batches), "sampler", None)
    return type(sampler) is SequentialSampler and hasattr(loader, "base_dataloader")


@contextmanager
def evaluating(trainer: Any, groups: int) -> Generator[None]:
    """Let ``trainer`` evaluate as a group that stands for ``groups`` groups. Such blocks may be nested."""
    current: Any = transformers.Trainer.evaluation_loop
    stock = getattr(current, "for_one_group", current)

    @functools.wraps(stock)
    def evaluation_loop(self: Any, dataloader: Any, *args: Any, **kwargs: Any) -> Any:
        run = functools.partial(stock, self, dataloader, *args, **kwargs)
        if self is not trainer or groups == 1 or not self.args.average_tokens_across_devices:
            return run()
        prefix = args[3] if len(args) > 3 else kwargs.get("metric_key_prefix", "eval")
        return _Evaluation(self, dataloader, groups).run(run, f"{prefix}_loss")

    vars(evaluation_loop)["for_one_group"] = stock
    with SIZES.of_group(), replaced(transformers.Trainer, evaluation_loop=evaluation_loop):
        yield


class _Evaluation:
    def __init__(self, trainer: Any, loader: Any, groups: int) -> None:
        self._trainer = trainer
        self._loader = loader
        self._groups = groups
        self._ranks: int = groups * trainer.args.world_size
        self._count_items = trainer._get_num_items_in_batch
        self._prediction_step = trainer.prediction_step
        self._form: LossForm | None = None
        self._records: list[tuple[Any, Any, Any]] = []
        """For each batch: its loss, the group's tokens and its own. They stay on the device until the end."""

    def run(self, loop: Callable[[], Any], name: str) -> Any:
        """Return the output of ``loop``, with the stock job's loss as its metric ``name``."""
        with replaced(self._trainer, prediction_step=self._recorded_step):
            output = loop()
        if self._form is None or name not in output.metrics:
            return output
        if self._form.by_tokens:
            if (loss := self._mean_loss(output.num_samples)) is None:
                return output  # The stock job has no complete round, so the group's own mean is kept.
            output.metrics[name] = loss
        if self._form.by_world_size:
            output.metrics[name] *= self._groups
        return output

    def _recorded_step(self, *args: Any, **kwargs: Any) -> Any:
        counts: list[Any] = []

        def step(watch: Callable[[Any], Any]) -> Any:
            def count_items(batches: list[Any], device: Any) -> Any:
                if (items := self._count_items(batches, device)) is None:
                    return None
                counts[:] = items, self._own_tokens(batches)
                return watch(items)

            with replaced(self._trainer, _get_num_items_in_batch=count_items):
                return self._prediction_step(*args, **kwargs)

        form = self._form
        if form is None:
            result, form = observe_evaluation(self._trainer, step)
        else:
            result = step(lambda items: items)
        if counts and result[0] is not None:
            self._form = form
            self._records.append((result[0].mean(), counts[0], counts[1]))
        return result

    def _own_tokens(self, batches: list[Any]) -> Any:
        with replaced(self._trainer.args, average_tokens_across_devices=False):
            return self._count_items(batches, self._trainer.args.device)

    def _mean_loss(self, samples: int) -> float | None:
        args = self._trainer.args
        size = args.eval_batch_size
        of_ranks: Any = gather_object([[_batch(*record) for record in self._records]])
        batches: list[Batch] = [batch for round in zip(*of_ranks, strict=False) for batch in round]
        needed = math.ceil(samples / size)
        # Otherwise the loader has batches of its own sizes, which Trainer weights equally.
        is_regular = len(batches) - args.world_size < needed <= len(batches)
        padding = [batch.tokens for batch in batches]
        if args.dataloader_drop_last:
            del batches[len(batches) // self._ranks * self._ranks :]
        elif is_regular:
            del batches[needed:]
            if samples % size and reads_in_order(self._loader):
                batches[-1], padding = self._padded(batches[-1], needed)
        weighted = [
            (loss, min(size, samples - index * size) if is_regular else 1)
            for index, loss in enumerate(stock_losses(batches, padding, self._ranks))
        ]
        if args.logging_nan_inf_filter:
            weighted = [(loss, weight) for loss, weight in weighted if math.isfinite(loss)]
        if not weighted:
            return None
        return sum(loss * weight for loss, weight in weighted) / sum(weight for _, weight in weighted)

    def _padded(self, last: Batch, batches: int) -> tuple[Batch, list[float]]:
        """Return the short last batch as Accelerate fills it with the first samples, and the tokens of the rest of its round."""
        trainer = self._trainer
        loader = self._loader.base_dataloader
        size = trainer.args.eval_batch_size

        def read(number: int) -> Any:
            indices = range(number * size, (number + 1) * size)
            return loader.collate_fn([loader.dataset[index % len(loader.dataset)] for index in indices])

        padding = [float(self._own_tokens([read(batches + more)])) for more in range(-batches % self._ranks)]
        if trainer.args.world_size > 1:  # Accelerate has filled it here too.
            return last, padding
        code = trainer.prediction_step, trainer.compute_loss, trainer.compute_loss_func
        if all(map(is_library_code, code)) and is_library_model(trainer.model):
            self._recorded_step(trainer.model, read(batches - 1), True)
            return _batch(*self._records[-1]), padding
        # The script's code may count the batches that it sees, so the loss of the added samples is estimated.
        tokens = float(self._own_tokens([read(batches - 1)]))
        return Batch(last.total * tokens / (last.tokens or 1), tokens), padding


def _batch(loss: Any, items: Any, tokens: Any) -> Batch:
    return Batch(float(loss) * float(items) if items else 0.0, float(tokens))
