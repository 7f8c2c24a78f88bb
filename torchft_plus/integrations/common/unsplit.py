"""A training loader that nothing splits by rank, so that every rank of the stock job reads all of it.

A loader whose data the script has split beforehand, by a rank within the group, looks the same.
"""

from __future__ import annotations

import math
from typing import Any

from torch.utils.data import BatchSampler, SequentialSampler

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.units import count_of
from torchft_plus.integrations.common.public_sizes import SIZES
from torchft_plus.scripting.loaders.copies.rank_loaders import Builder, stream_of

_MAY_DIFFER = Reservation(
    Code.SAME_DATA, "the ranks may have read the same data where the stock job's do not", is_guess=True
)


class UnsplitData:
    """Says what is known about such a loader.

    Args:
        builder: builds the loader of each virtual rank.
        loader: the script's loader.
        fix: how to split data under this framework.
    """

    def __init__(self, builder: Builder, loader: Any, fix: str) -> None:
        self._builder = builder
        self._loader = loader
        self._fix = fix
        self._is_stream = stream_of(loader) is not None
        batches = getattr(loader, "batch_sampler", None)
        sampler = batches.sampler if type(batches) is BatchSampler else batches
        if batches is None:
            sampler = getattr(loader, "sampler", None)
        is_listed = type(sampler) in (SequentialSampler, list, tuple, range)
        self._has_fixed_order = is_listed or getattr(sampler, "generator", None) is not None
        """False if a global generator may decide the order. The stock job may seed that differently on each rank."""

    def warning_of_split(self, batches: int | None, accumulate: int) -> tuple[str, Reservation]:
        """Return the warning and the reservation of a run that splits the data nevertheless.

        Args:
            batches: the batches of one virtual rank in an epoch, if that is known.
            accumulate: its batches in a step.
        """
        stock_batches = _length_of(self._loader)
        if batches and stock_batches:
            steps = count_of(math.ceil(batches / accumulate), "step")
            length = f"{steps} instead of the stock job's {math.ceil(stock_batches / accumulate)}"
        else:
            length = "fewer steps than in the stock job"
        effect = f"the ranks split a loader that each should read whole, so a pass over it takes {length}"
        return (
            "the checkpoint's training data was split as by DistributedSampler, and a run that continues from it keeps that "
            "split. In the stock job every rank reads the whole loader. For that, load only the weights, and start a new run",
            Reservation(Code.OTHER_ORDER, effect, is_known=True),
        )

    def warning(self, groups: int) -> tuple[str, Reservation] | None:
        """Return a warning and its reservation, if any. Call once the loader has been read, unless the run splits it.

        Args:
            groups: the groups of the stock job.
        """
        has_asked = self._builder.has_read_any_rank()
        # One group's ranks are the stock job's, so only the seed of a sampler can differ.
        if groups == 1 and (self._has_fixed_order or self._is_stream):
            return None
        if has_asked:  # Then the loader may well split itself.
            return None
        # A fixed order does not settle it. Data that was split by the rank within a group looks whole.
        return (
            "every rank reads the whole training loader, in the same order. That is the stock job's data, unless the "
            f"script has split or seeded it by rank beforehand, or its ranks shuffle with different seeds. Then {self._fix}",
            _MAY_DIFFER,
        )


def _length_of(loader: Any) -> int | None:
    try:
        return len(loader)
    except (TypeError, NotImplementedError):  # Its sampler has no length.
        return None


def names_a_rank(loader: Any) -> bool:
    """Return whether a sampler of ``loader`` was made for one rank."""
    batches = getattr(loader, "batch_sampler", None)
    samplers = (getattr(loader, "sampler", None), batches, getattr(batches, "sampler", None))
    return any(hasattr(sampler, "num_replicas") or hasattr(sampler, "rank") for sampler in samplers)


def stays_unsplit(loader: Any) -> bool:
    """Return whether each virtual rank reads all of a trainer's loader that neither the trainer nor its hook splits.

    A ported script may rely on its dataset being split for it.
    """
    return SIZES.is_enabled and not (SIZES.may_have_split or names_a_rank(loader))
