"""Writes one checkpoint with the other ranks of the group: stage, commit, and only then prune. For any one thread."""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from lighthouse.common.messages import Head
from torchft_plus.core.loggers import get_logger
from torchft_plus.scripting.checkpoints.files import Contents
from torchft_plus.scripting.checkpoints.folder import RankFolder, outdated

logger = get_logger("scripting.checkpoints.folder_save", former="manager.job.saves.folder_save")

T = TypeVar("T")
Exchange = Callable[[object], list[Any]]


def on_all_ranks(exchange: Exchange, action: Callable[[], T]) -> list[T]:
    """Run ``action``, and return the JSON results of all ranks. If one gets an ``OSError``, all raise it."""
    result, failure = None, None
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


def save(folder: RankFolder, contents: Contents, exchange: Exchange) -> None:
    """Write a checkpoint. It replaces one of the same head, because a per-epoch scheduler may have stepped since.

    Args:
        folder, contents: this rank's.
        exchange: returns the values of all ranks.

    Raises:
        OSError: on all ranks, if one could not write. Older checkpoints are then untouched.
    """
    head, staged = contents.manifest.head, list[str]()
    try:
        on_all_ranks(exchange, lambda: staged.append(folder.stage(contents)))
        on_all_ranks(exchange, lambda: folder.storage.commit(staged[0], folder.path(head)))
    except BaseException:
        for path in staged:
            folder.storage.discard(path)
        raise


def prune(
    folder: RankFolder,
    head: Head,
    exchange: Exchange,
    keep: int,
    spared: Collection[str],
    damaged: Collection[str],
) -> None:
    """Remove old checkpoints. A failure is only logged.

    Args:
        folder, exchange: see ``save``.
        head: that of the checkpoint that was just written.
        keep: how many complete checkpoints remain.
        spared: files that are never removed.
        damaged: files that do not count as complete.
    """
    listing: dict[Head, list[str]] = {}

    def usable() -> list[tuple[int, int]]:
        listing.update(folder.listing())
        heads = [commit for commit in folder.committed(listing) if folder.path(commit) not in damaged]
        return [(commit.step, commit.quorum_id) for commit in heads]

    try:
        for old in outdated(listing, common_heads(on_all_ranks(exchange, usable)), head, keep):
            if folder.path(old) not in spared:
                folder.remove(old, listing[old], by=folder.path(head))
    except OSError as error:
        logger.warning("older checkpoints in %s could not be removed: %s", folder.name, error)


def common_heads(of_ranks: list[list[tuple[int, int]]]) -> list[Head]:
    """Return the heads that all ranks list as (step, quorum id), newest first."""
    found = [{Head(*pair) for pair in pairs} for pairs in of_ranks]
    return sorted(found[0].intersection(*found), key=lambda head: head.order, reverse=True)
