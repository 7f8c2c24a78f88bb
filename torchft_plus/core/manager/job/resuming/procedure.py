"""The one procedure by which a starting group resumes. A front end only describes its checkpoints, in a ``Format``."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Any

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.resuming.run_checkpoints import RunCheckpoints, StartingGroup
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage_errors import (
    StorageUnavailable,
    is_failure,
    is_unknown,
    pauses,
    problem_of,
)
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
        find: lists the storage on a thread of rank 0, and returns a JSON value other than None. It may raise OSError.
        named: the checkpoint that the user has named, or None if the newest one is wanted.
        head_in: returns the commit in a checkpoint, on rank 0, and may raise. Without it, the load leaves an earlier
            one's named checkpoint in force.
        silence: the problem to report if the group turns to its peers because ``find`` does not return.
        asks_peers_first: nothing is read if other groups hold the state. Otherwise the checkpoint is read if possible,
            because a script or a framework may take things from it that peers do not send.
        may_be_named: gets the result of ``find``, and returns False if ``named`` is a folder of checkpoints after all.
        beside: gets the same, and returns the folders of checkpoints that a restart on other machines will see too. The
            list of the replacements is kept in them.
    """

    load: Callable[[list[str], Any], T]
    find: Callable[[], object] = list[str]
    named: str | None = None
    head_in: Callable[[str], Head | None] | None = None
    silence: str = f"{_STORAGE} does not answer"
    asks_peers_first: bool = False
    may_be_named: Callable[[Any], bool] = lambda found: True
    beside: Callable[[Any], Sequence[str]] = lambda found: ()


class FromPeers(Enum):
    """Why a group has loaded nothing, and gets the state from the other groups."""

    UNREAD = auto()
    """The storage does not answer, or the format ``asks_peers_first``."""
    UNUSABLE = auto()
    """The load has failed."""


def resume[T](run_checkpoints: RunCheckpoints, checkpoints: Format[T]) -> T | FromPeers:
    """Return the result of ``checkpoints.load``. See ``load_or_rely`` for its errors. Call on all ranks."""
    group = run_checkpoints.group

    def find_unless_silent() -> object:
        listing = start_reading(checkpoints.find)
        return listing.result() if await_storage(listing, _STORAGE, group.peers_hold_state) else None

    def find_and_load() -> T | FromPeers:
        if checkpoints.asks_peers_first and group.from_leader(group.peers_hold_state):
            return FromPeers.UNREAD
        # The peers may be lost between the two questions, and the storage is then needed after all.
        while (found := group.ask_leader(find_unless_silent)) is None:
            if group.rely_on_peers(checkpoints.silence):
                return FromPeers.UNREAD
        newer: list[str] = []
        if checkpoints.head_in is not None:
            named = checkpoints.named if checkpoints.may_be_named(found) else None
            newer = run_checkpoints.replacements(named, checkpoints.head_in, checkpoints.beside(found))
        return checkpoints.load(newer, found)

    group.restore()  # The script may have cleared its output folder since this process started.
    return load_or_rely(group, find_and_load, may_rely=not checkpoints.asks_peers_first)


def load_or_rely[T](
    group: StartingGroup,
    load: Callable[[], T],
    may_rely: bool = True,
    describe: Callable[[BaseException], str] = str,
) -> T | FromPeers:
    """Return the result of ``load``, or turn to the peers if it fails. Without them, repeat it while the storage fails.

    Args:
        group: this rank's. All its ranks must make this call, and ``load`` must fail on all or none.
        load: must be repeatable.
        may_rely: False if ``load`` asks the peers itself.
        describe: returns the problem to report if the group turns to its peers.

    Raises:
        StorageUnavailable: the storage has kept failing.
    """
    remaining = pauses()
    while True:
        try:
            return load()
        except BaseException as error:
            if not is_failure(error) or isinstance(error, ManagerError | StorageUnavailable):
                raise  # The ranks can agree on nothing more.
            if may_rely and group.rely_on_peers(describe(error)):
                return FromPeers.UNUSABLE
            may_be_unknown = isinstance(error, OSError) or is_unknown(error)
            # The other ranks may have only a copy of rank 0's error.
            if not (may_be_unknown and group.from_leader(partial(is_unknown, error))):
                raise
            problem = problem_of(error)
            if (pause_s := next(remaining, None)) is None:
                raise StorageUnavailable(problem) from error
        logger.warning("%s: trying again", problem)
        time.sleep(pause_s)


def await_storage(reading: Future[Any], name: str, peers_hold_state: Callable[[], bool]) -> bool:
    """Wait for ``reading``, and return True. Return False if it is overdue, and other groups hold the state."""
    while not ends_within(reading, deadlines.LISTING_S):
        logger.warning("%s does not answer", name)
        if peers_hold_state():
            return False
    return True
