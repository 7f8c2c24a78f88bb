"""Makes a Trainer build its training loader as any rank of a DDP job would."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from accelerate.utils import send_to_device
from torch.utils.data import BatchSampler, DistributedSampler

from torchft_plus.core.data.copies.identity import Identity, attribute
from torchft_plus.core.data.randomness.seeding import generator_states, generators_kept, restore_generators
from torchft_plus.core.process.code_origin import is_library_code
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.unsplit import UnsplitData, stays_unsplit
from torchft_plus.integrations.hf.virtual_loaders import VirtualLoaders, can_split
from torchft_plus.scripting.loaders.positions.place import home_rank


def on_device(batches: Iterable[Any], accelerator: Any) -> Iterator[Any]:
    """Yield ``batches`` on the GPU, as Accelerate's loader would. A copy in ``training_step`` would wait for the last backward."""
    moves = accelerator.device_placement and accelerator.device.type != "cpu"
    for batch in batches:
        yield send_to_device(batch, accelerator.device, accelerator.non_blocking) if moves else batch


class TrainerLoaders:
    """Runs a trainer's ``get_train_dataloader``, also that of a subclass.

    Args:
        trainer: a ``transformers.Trainer``.
        loaders: replaces Accelerate's wrapper, which reads ahead and splits by the ranks of one group.
    """

    def __init__(self, trainer: Any, loaders: VirtualLoaders) -> None:
        self._trainer = trainer
        self._loaders = loaders
        self._stock = trainer.get_train_dataloader
        self.is_building = False
        self._home = home_rank(trainer.manager)
        self._unsplit: Any = None
        self._prepared: list[Any] = []
        """What the first call has passed to Accelerate."""
        self._generators: Any = None
        """The global generators before the first call, so that later calls make the same random split."""
        loaders.owners.append(trainer)
        loaders.overrides += [
            attribute(type(trainer.args), "process_index", Identity.rank),
            attribute(type(trainer.args), "world_size", Identity.world_size),
        ]

    def unsplit(self) -> Any:
        """Return the loader before Accelerate has prepared it."""
        if self._unsplit is not None:
            return self._unsplit
        trainer = self._trainer
        place = self._home
        if trainer._own_split:  # The result is split among the groups afterwards.
            place = trainer.manager.ranks.rank, trainer.manager.ranks.size
        self._generators = generator_states()

        def build() -> Any:
            self._prepared.clear()
            restore_generators(self._generators)
            return self._run(lambda loader: self._prepared.append(loader) or loader)

        self._unsplit = self._loaders.with_files(*place, build)
        return self._unsplit

    def of_group(self) -> Any:
        """Return what ``unsplit`` would be if this group were the whole job."""
        ranks = self._trainer.manager.ranks
        with generators_kept(), Identity(ranks.rank, ranks.size, self._loaders.overrides):
            restore_generators(self._generators)
            return self._run(lambda loader: loader)

    def function(self, unsplit: Any) -> Callable[[int, int], Any] | None:
        """Return the function that builds the loader of a virtual rank, or None if ``unsplit`` is split by its indices."""
        loaders = self._loaders
        if not self._prepared:
            splits_itself = loaders.identity(*self._home).rank_is_read and not isinstance(
                getattr(unsplit, "sampler", None), DistributedSampler
            )
            is_whole = not splits_itself or (can_split(unsplit) and self._has_all_samples(unsplit))
            if is_whole and stays_unsplit(unsplit):
                return self._leave_unsplit(unsplit)
            if is_whole and can_split(unsplit):
                return None
            loaders.if_rank_is_unread = (
                f"get_train_dataloader() returns a {type(unsplit).__name__} that is not split among the ranks, so it gives "
                "every rank the same batches: pass it to self.accelerator.prepare(), or split it by "
                "self.args.process_index and self.args.world_size"
            )
        return loaders.function(unsplit, self.build, self._own)

    def build(self, rank: int, ranks: int) -> Any:
        """Return the loader of a virtual rank. It shares its sampler or stream with the script."""
        restore_generators(self._generators)
        return self._run(lambda loader: self._loaders.prepare(loader, rank, ranks))

    def _leave_unsplit(self, loader: Any) -> Callable[[int, int], Any] | None:
        function = self._loaders.function(loader, self.build, self._own)
        if function is not None:
            fix = "split it in get_train_dataloader(), by self.args.process_index and self.args.world_size"
            self._trainer._job.unsplit = UnsplitData(self._loaders, loader, fix)
        return function

    def _has_all_samples(self, loader: Any) -> bool:
        return loader.dataset is self._trainer.train_dataset and len(loader.batch_sampler.sampler) == len(
            loader.dataset
        )

    def _own(self, rank: int, ranks: int) -> Any:
        """Use the result of the first call, if that was for this rank and can still be prepared."""
        if (rank, ranks) != self._home or (self._prepared and not self._returns_prepared_unchanged()):
            return self.build(rank, ranks)
        return self._loaders.prepare(self._unsplit, rank, ranks) if self._prepared else self._unsplit

    def _returns_prepared_unchanged(self) -> bool:
        """Trainer itself adjusts the prepared loader of a special batch sampler, and the script's code may adjust any."""
        batches = getattr(self._unsplit, "batch_sampler", None)
        owners = (self._trainer, *type(self._trainer).__mro__)
        code = [self._trainer._get_dataloader, *(vars(owner).get("get_train_dataloader") for owner in owners)]
        return type(batches) is BatchSampler and all(map(is_library_code, code))

    def _run(self, prepare: Callable[[Any], Any]) -> Any:
        def prepare_data_loader(loader: Any, *args: Any, **kwargs: Any) -> Any:
            return prepare(loader)

        with (
            replaced(self, is_building=True),
            replaced(self._trainer.accelerator, prepare_data_loader=prepare_data_loader),
        ):
            return self._stock()
