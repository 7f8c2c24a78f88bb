"""The one procedure by which a starting group resumes. A front end only describes its checkpoints, in a ``Format``."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.resuming.run_checkpoints import RunCheckpoints
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage_errors import is_failure
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_STORAGE = "the storage of the checkpoints"


@dataclass(frozen=True, slots=True)
class Format[T]:
    """The checkpoints of one load, in a front end's format.

    Attributes:
        load: gets the replacements of ``named``, and the result of ``find``. It loads the newest checkpoint that is
            usable, by ``loading.newest_usable``. It runs on all ranks, which must fail together.
        find: lists the storage on a thread of rank 0, and returns a JSON value other than None.
        named: the checkpoint that the user has named, or None if the newest one is wanted.
        head_in: returns the commit in a checkpoint, on rank 0, and may raise. Without it, the load leaves an earlier
            one's named checkpoint in force.
        silence: the problem to report if the group turns to its peers because ``find`` does not return.
        asks_peers_first: nothing is read if other groups hold the state. Otherwise the checkpoint is read if possible,
            because a script or a framework may take things from it that peers do not send.
    """

    load: Callable[[list[str], Any], T]
    find: Callable[[], object] = list[str]
    named: str | None = None
    head_in: Callable[[str], Head | None] | None = None
    silence: str = f"{_STORAGE} does not answer"
    asks_peers_first: bool = False


class FromPeers(Enum):
    """Why a group has loaded nothing, and gets the state from the other groups."""

    UNREAD = auto()
    """The storage does not answer, or the format ``asks_peers_first``."""
    UNUSABLE = auto()
    """The load has failed."""


def resume[T](run_checkpoints: RunCheckpoints, checkpoints: Format[T]) -> T | FromPeers:
    """Return the result of ``checkpoints.load``, or raise its error unless peers hold the state. Call on all ranks."""
    group = run_checkpoints.group

    def find_unless_silent() -> object:
        listing = start_reading(checkpoints.find)
        return listing.result() if await_storage(listing, _STORAGE, group.peers_hold_state) else None

    group.restore()  # The script may have cleared its output folder since this process started.
    if checkpoints.asks_peers_first and group.from_leader(group.peers_hold_state):
        return FromPeers.UNREAD
    # The peers may be lost between the two questions, and the storage is then needed after all.
    while (found := group.from_leader(find_unless_silent)) is None:
        if group.rely_on_peers(checkpoints.silence):
            return FromPeers.UNREAD
    newer: list[str] = []
    if checkpoints.head_in is not None:
        newer = run_checkpoints.replacements(checkpoints.named, checkpoints.head_in)
    try:
        return checkpoints.load(newer, found)
    except BaseException as error:
        if not is_failure(error) or isinstance(error, ManagerError):
            raise  # After a ManagerError the ranks can agree on nothing more.
        if checkpoints.asks_peers_first or not group.rely_on_peers(str(error)):
            raise
        return FromPeers.UNUSABLE


def await_storage(reading: Future[Any], name: str, peers_hold_state: Callable[[], bool]) -> bool:
    """Wait for ``reading``, and return True. Return False if it is overdue, and other groups hold the state."""
    while not ends_within(reading, deadlines.LISTING_S):
        logger.warning("%s does not answer", name)
        if peers_hold_state():
            return False
    return True
