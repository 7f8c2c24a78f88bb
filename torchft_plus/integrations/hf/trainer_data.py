"""Makes a Trainer build its training loader as any rank of a DDP job would."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torchft_plus.integrations.hf.ranked_sampler import SplitBySampler, has_batch_sampler
from torchft_plus.integrations.hf.virtual_loaders import VirtualLoaders, can_split
from torchft_plus.manager.settings import SettingsError
from torchft_plus.process.patching import replaced


class TrainerLoaders:
    """Runs a trainer's ``get_train_dataloader``, also that of a subclass.

    Args:
        trainer: a ``transformers.Trainer``.
        loaders: replaces Accelerate's wrapper, which reads ahead and splits by the ranks of one group.
    """

    def __init__(self, trainer: Any, loaders: VirtualLoaders) -> None:
        self._trainer, self._loaders, self._own = trainer, loaders, trainer.get_train_dataloader
        self.is_building = False
        self._is_prepared = self._knows_rank = False

    def unsplit(self) -> Any:
        """Return the loader before Accelerate has prepared it."""
        args = self._trainer.args
        return self._run(lambda loader: loader, args.process_index, args.world_size)

    def function(self, unsplit: Any) -> Callable[[int, int], Any] | None:
        """Return the function that builds the loader of a virtual rank, or None if ``unsplit`` is split by its indices.

        Raises:
            SettingsError: all ranks would read the same batches.
        """
        if not self._is_prepared and can_split(unsplit):
            return None
        if not self._is_prepared and has_batch_sampler(unsplit):
            return self._loaders.function(unsplit, SplitBySampler(self.build, self._loaders.copy))
        if not (self._is_prepared or self._knows_rank):
            raise SettingsError(
                f"get_train_dataloader() returns a {type(unsplit).__name__} that is not split among the ranks: pass it to "
                "self.accelerator.prepare(), or split it by self.args.process_index and self.args.world_size"
            )
        return self._loaders.function(unsplit, self.build)

    def build(self, rank: int, ranks: int) -> Any:
        """Return the loader of a virtual rank. It shares its sampler or stream with the script."""
        return self._run(lambda loader: self._loaders.prepare(loader, rank, ranks), rank, ranks)

    def _run(self, prepare: Callable[[Any], Any], rank: int, ranks: int) -> Any:
        def prepare_data_loader(loader: Any, *args: Any, **kwargs: Any) -> Any:
            self._is_prepared = True
            return prepare(loader)

        def process_index(_: object) -> int:
            self._knows_rank = True
            return rank

        accelerator, args = self._trainer.accelerator, self._trainer.args
        with ExitStack() as stack:
            for owner, name, value in (
                (self, "is_building", True),
                (accelerator, "prepare_data_loader", prepare_data_loader),
                (type(accelerator), "process_index", property(process_index)),
                (type(accelerator), "num_processes", ranks),
                (type(args), "process_index", property(process_index)),
                (type(args), "world_size", ranks),
            ):
                stack.enter_context(replaced(owner, **{name: value}))
            return self._own()
