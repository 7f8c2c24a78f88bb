"""Writes one checkpoint with the other ranks of the group: stage, commit, and only then prune. For any one thread."""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.folders.history import outdated
from torchft_plus.scripting.checkpoints.files import Contents
from torchft_plus.scripting.checkpoints.folder import RankFolder

logger = logging.getLogger(__name__)

Exchange = Callable[[object], list[Any]]


def on_all_ranks[T](exchange: Exchange, action: Callable[[], T]) -> list[T]:
    """Run ``action``, and return the JSON results of all ranks. If one gets an ``OSError``, all raise it."""
    result = None
    failure = None
    try:
        result = action()
    except OSError as error:
        failure = error
    replies = exchange([result, failure and [failure.errno, str(failure)]])
    failed = [(rank, *problem) for rank, (_, problem) in enumerate(replies) if problem]
    if not failed:
        return [value for value, _ in replies]
    rank, number, text = failed[0]
    if failure is None or failure.errno != number:
        failure = OSError(f"rank {rank}: {text}")
        failure.errno = number
    raise failure


def may_be_wrong_place(error: OSError) -> bool:
    """Return False for the errors of storage that exists, but is full or broken."""
    return error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO)


def save(folder: RankFolder, contents: Contents, exchange: Exchange, is_shared: bool = False) -> None:
    """Write a checkpoint. It replaces one of the same head, because a per-epoch scheduler may have stepped since.

    Args:
        folder, contents: this rank's.
        exchange: returns the values of all ranks.
        is_shared: other groups may be writing the same save here, so files of this head are not an earlier save's.

    Raises:
        OSError: on all ranks, if one could not write. Older checkpoints are then untouched.
    """
    head, staged = contents.manifest.head, list[str]()
    places = folder.places(head)
    has_previous = not is_shared and places.set_aside(partial(on_all_ranks, exchange))
    try:
        on_all_ranks(exchange, lambda: staged.append(folder.stage(contents)))
        on_all_ranks(exchange, lambda: folder.storage.commit(staged[0], folder.path(head)))
    except BaseException:
        for path in staged:
            folder.storage.discard(path)
        raise
    if has_previous:
        with contextlib.suppress(OSError):  # Previous files no longer count, and are pruned with the others.
            places.drop_aside()


def prune(
    folder: RankFolder,
    head: Head,
    exchange: Exchange,
    keep: int,
    spared: Collection[str],
    damaged: Collection[str],
) -> None:
    """Remove old checkpoints, but no discarded ones. A failure is only logged.

    Args:
        folder, exchange: see ``save``.
        head: that of the checkpoint that was just written.
        keep: how many complete checkpoints remain.
        spared: files that are never removed.
        damaged: files that do not count as complete.
    """
    try:
        listing, _ = current_listing(folder, exchange)
        intact = [commit for commit in folder.committed(listing) if folder.path(commit) not in damaged]
        usable = common_heads(exchange([(commit.step, commit.quorum_id) for commit in intact]))
        found = {old.order: old for old in listing}
        for old in map(found.__getitem__, outdated(found, [one.order for one in usable], head.order, keep)):
            if folder.path(old) not in spared:
                folder.remove(old, listing[old], by=folder.path(head))
    except OSError as error:
        logger.warning("older checkpoints in %s could not be removed: %s", folder.name, error)


def current_listing(folder: RankFolder, exchange: Exchange) -> tuple[dict[Head, list[str]], set[Head]]:
    """Return this rank's listing without the discarded checkpoints, and those. Raises OSError on all ranks."""
    listing: dict[Head, list[str]] = {}

    def look() -> list[tuple[int, int]]:
        listing.update(folder.listing())
        return [(head.step, head.quorum_id) for head in folder.discarded(listing)]

    discarded = {Head(*pair) for pairs in on_all_ranks(exchange, look) for pair in pairs}
    return {head: names for head, names in listing.items() if head not in discarded}, discarded


def complete_files(folder: RankFolder, listing: dict[Head, list[str]], exchange: Exchange) -> dict[str, Head]:
    """Return this rank's file of each checkpoint that is complete on all ranks, newest first."""
    files: dict[Head, str] = {}
    for view in (folder.previous, folder):
        committed = exchange([(head.step, head.quorum_id) for head in view.committed(listing)])
        files |= {head: view.path(head) for head in common_heads(committed)}
    return {files[head]: head for head in sorted(files, key=lambda head: head.order, reverse=True)}


def common_heads(of_ranks: list[list[tuple[int, int]]]) -> list[Head]:
    """Return the heads that all ranks list as (step, quorum id), newest first."""
    found = [{Head(*pair) for pair in pairs} for pairs in of_ranks]
    return sorted(found[0].intersection(*found), key=lambda head: head.order, reverse=True)
