"""A script goes back by loading a named checkpoint, training on, and saving into a folder that holds that checkpoint.

Only the save shows that intent. Until then the job may be an evaluation, or a branch that saves elsewhere, and those must
not change the folder from which they have loaded.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.folders.history import History
from torchft_plus.core.manager.job.folders.history_file import change_history
from torchft_plus.scripting.checkpoints import unrequested_saves
from torchft_plus.scripting.checkpoints.folder import RankFolder, checkpoint_of


class Rollback:
    """One rank's part in a run that has trained on from a named checkpoint.

    Args:
        base: the named checkpoint.
        first: the commit that has followed it.
    """

    def __init__(self, base: Head, first: Head) -> None:
        self._base = base
        self._first = first
        self._recorded: set[str] = set()

    def as_json(self) -> list[list[int]]:
        """Return what a group that joins later needs to know."""
        return [[head.step, head.quorum_id] for head in (self._base, self._first)]

    @classmethod
    def from_json(cls, pairs: Sequence[Sequence[int]]) -> Rollback:
        """Inverse of ``as_json``."""
        return cls(*(Head(step, quorum_id) for step, quorum_id in pairs))

    def record(self, folder: RankFolder, head: Head) -> list[Head]:
        """Discard what follows the base in ``folder``, and return that. Call on rank 0 before a save of ``head``.

        Raises:
            OSError: the storage has failed.
        """
        if folder.root in self._recorded:
            return []
        listing = folder.listing()
        saved = {*folder.committed(listing), *folder.previous.committed(listing)}
        earlier = [found for found in saved if not self._is_own(found, head)]
        newly_discarded: list[Head] = []
        if self._base in earlier:
            # A save on leaving would count again as soon as the checkpoint before it is the newest.
            left = [found for found in unrequested_saves.heads_in(folder) if not self._is_own(found, head)]
            changed = change_history(folder.storage, folder.root, partial(self._continued, [*earlier, *left]))
            newly_discarded = [found for found in earlier if checkpoint_of(found) in changed]
        self._recorded.add(folder.root)
        return newly_discarded

    def _is_own(self, found: Head, head: Head) -> bool:
        """Return whether this run has saved ``found``, in an earlier writer."""
        return (
            self._first.quorum_id <= found.quorum_id <= head.quorum_id
            and self._base.step < found.step <= head.step
        )

    def _continued(self, earlier: Collection[Head], old: History) -> History:
        new = old.continued_from(checkpoint_of(self._base), map(checkpoint_of, earlier))
        # A run that started over, or went back without a record, has left lower steps of later quorums.
        newer = [checkpoint_of(found) for found in earlier if found.order > self._base.order]
        return History({**dict.fromkeys(newer), **new.discarded})


def further_in(folder: RankFolder, loaded: Head | None, head: Head, damaged: Collection[str]) -> list[Head]:
    """Return the checkpoints of later steps than ``head`` that another launch has saved since the load. Raises OSError.

    They are of earlier quorums, so a save of ``head`` would count as newer.

    Args:
        folder: this rank's view of the folder from which the run has resumed.
        loaded: the checkpoint that it has got, if any.
        head: its last commit.
        damaged: the files that its load has skipped.
    """
    further = [
        found
        for found in folder.committed(folder.listing())
        if found.step > head.step
        and found.order < head.order
        and (loaded is None or found.order > loaded.order)
        and folder.path(found) not in damaged
    ]
    return list(set(further).difference(folder.discarded(further)))


def discard(folder: RankFolder, heads: Collection[Head]) -> None:
    """Keep these checkpoints from being resumed or pruned. Call on rank 0. Raises OSError."""
    if heads:
        added = dict.fromkeys(map(checkpoint_of, heads))
        change_history(folder.storage, folder.root, lambda old: History({**old.discarded, **added}))


def describe_discarded(folder: RankFolder, heads: Collection[Head]) -> str:
    """Return the message about the discarded checkpoints in ``folder``."""
    last = max(heads, key=lambda head: head.order)
    return (
        f"{folder.name} has {len(heads)} discarded checkpoint(s), up to step-{last.step}-{last.quorum_id}, because a run"
        " has gone back to an earlier one. They are neither resumed nor pruned: remove them, or pass one to"
        " load_checkpoint to continue it"
    )
