"""Where a starting group gets its state: from a checkpoint, or from the other groups."""

from __future__ import annotations

import logging
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager

from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.startup_barriers import barriers_without_manager
from torchft_plus.core.manager.job.resuming import loading
from torchft_plus.core.manager.job.resuming.fallback import Fallback
from torchft_plus.core.manager.job.resuming.held_values import HeldValues
from torchft_plus.core.manager.job.resuming.run_checkpoints import RunCheckpoints, StartingGroup
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.state.lost_state import LostState

logger = logging.getLogger(__name__)


class Resuming:
    """One rank's part in loading the state before the first step.

    Args:
        restore_files: ``SavedFiles.restore``.
        rely_on_peers: the Manager's ``require_state_from_peers``, which a user's subclass may override.
        forgo_own_state: the same without such an override.
    """

    def __init__(
        self,
        settings: Settings,
        status: RankStatus,
        group: ReplicaGroup,
        barriers: Barriers,
        events: JobEvents,
        held_values: HeldValues,
        *,
        restore_files: Callable[[], object],
        rely_on_peers: Callable[[], None],
        forgo_own_state: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._status = status
        self._group = group
        self._barriers = barriers
        self._events = events
        self._rely_on_peers = rely_on_peers
        self.forgo_own_state = forgo_own_state
        self.held_values = held_values
        self.fallback = Fallback(events)
        self.run_checkpoints = RunCheckpoints(
            StartingGroup(
                settings.replica_id,
                group.from_leader,
                events.warn,
                restore_files,
                self.peers_hold_state,
                self.rely_on_peers,
                self._note_unusable,
            )
        )
        self.lost_on_return: list[LostState] = []
        """The state that does not reach a returning group."""
        self.expected_positions: Mapping[str, int] = {}
        """The data positions of an autosave that is loaded only when the first step begins."""

    def newest_usable[T](
        self,
        candidates: Iterable[T],
        load: Callable[[T], object],
        describe: Callable[[T], str] = str,
        inspect: Callable[[T], object] = lambda candidate: None,
        step_of: Callable[[T], int | None] | None = None,
    ) -> T | None:
        """Load the first usable candidate, and wait for the groups that are still loading. Call on all ranks.

        See ``loading.newest_usable``. ``step_of`` returns the step of a damaged candidate if that is known. Without it,
        the candidates may never have been complete, so skipping them costs no steps.
        """

        def note_unusable(candidate: T) -> None:
            self._note_unusable(describe(candidate))
            if step_of is not None and self._settings.group_rank == 0 and not self.peers_hold_state():
                self.fallback.note(step_of(candidate))

        exchange = self._group.exchange
        with self._barriers.loading():
            loaded = loading.newest_usable(
                candidates, load, self._events.warn, exchange, describe, note_unusable, inspect
            )
        exchange(None)  # In a collective of the script, the wait for rank 0 could time out.
        return loaded

    def peers_hold_state(self) -> bool:
        """Ask the Lighthouse whether this starting group could fetch the state from others. Not a collective."""
        settings = self._settings
        if self._status.started:
            return False
        return loading.peers_hold_state(
            settings.lighthouse_address, settings.job_id, settings.replica_id, settings.security
        )

    def rely_on_peers(self, problem: str) -> bool:
        """Return whether other groups hold the state. If so, report ``problem``, and fetch from them. Call on all ranks."""
        if self._status.started or not self._group.from_leader(self.peers_hold_state):
            return False
        logger.warning("%s; fetching the state from the other groups instead", problem)
        self._events.warn(f"{self._settings.replica_id} fetched the state from its peers: {problem}")
        self._rely_on_peers()
        return True

    def _note_unusable(self, checkpoint: str) -> None:
        if self._settings.group_rank == 0:
            self._events.emit("unusable", checkpoint=without_password(checkpoint))


@contextmanager
def loading_without_manager(settings: Settings) -> Generator[None]:
    """Wrap a load that precedes the Manager. Afterwards, wait for the groups that are still loading theirs."""
    barriers = barriers_without_manager(settings)
    try:
        with barriers.loading():
            yield
    finally:
        barriers.close(script_ended=False)
