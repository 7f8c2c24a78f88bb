"""The batches that a trainer's ``train_step`` gets with a constant batch, which only the plugin computes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from torchft_plus.core.data.checks.batch_digest import Contents, contents_of
from torchft_plus.titan.training.data import Batch


class StepBatches(Iterator[Batch]):
    """A user's code gets the real batches of one virtual group. Where only torchtitan's code looks, placeholders do.

    Placeholders spare a group without work, such as a joiner, from opening its data while the others wait.

    Args:
        real: Returns the step's batch of that index.
        placeholder: Returns some batch and its contents.
        are_real: Whether a user's code may look at them.
    """

    def __init__(
        self, real: Callable[[int], Batch], placeholder: Callable[[], tuple[Batch, Contents]], are_real: bool
    ) -> None:
        self._real = real
        self._placeholder = placeholder
        self.are_real = are_real
        self.taken: list[Batch] = []
        self._contents: list[Contents] = []
        """What each of them held when it was taken."""
        self.passed = 0
        """How many of them the trainer has passed on to be computed."""

    def hide(self) -> None:
        """Declare that only torchtitan's code sees the batches, unless one has been taken."""
        if not self.taken:
            self.are_real = False

    def __next__(self) -> Batch:
        if self.are_real:
            batch = self._real(len(self.taken))
            contents = contents_of(batch)
        else:
            batch, contents = self._placeholder()
        self.taken.append(batch)
        self._contents.append(contents)
        return batch

    def are_next(self, batches: Sequence[Batch]) -> bool:
        """Return whether ``batches`` are, unchanged, those that follow the ones that were ``passed``."""
        return list(map(contents_of, batches)) == self._contents[self.passed : self.passed + len(batches)]
