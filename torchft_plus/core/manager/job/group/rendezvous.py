"""A barrier among the ranks of one group, from which a rank can withdraw."""

from __future__ import annotations

import time

import torch
import torch.distributed as dist

from torchft_plus.core.manager.job.group.exchange import GroupExchange
from torchft_plus.core.process import deadlines

_POLL_S = 0.01


class Rendezvous(GroupExchange):
    """A barrier on the group's store. Unlike with an exchange, the ranks need not make the same calls."""

    _generation = 0
    """How many barriers this rank has passed. Each has a key of its own."""
    kept_store: dist.Store | None = None

    def connect(self) -> None:
        """Connect while the store is certainly there. A client that comes after its end would wait for it. Idempotent."""
        if self._runtime.settings.group_world_size > 1:
            self._connect()

    def connect_until_exit(self) -> None:
        """Like ``connect``, and keep torch's store, which rank 0 may serve, from ending with ``destroy_process_group``."""
        self.connect()
        if (world := dist.group.WORLD) is not None:
            self.kept_store = world.get_group_store()

    def try_barrier(self, seconds: float) -> bool:
        """Wait until all ranks are in this call at once, and return True on all. Otherwise return False after ``seconds``."""
        _finish_kernels()
        return self._barrier(seconds)

    def barrier_before_exit(self) -> None:
        """Wait for all ranks, but not for a GPU. Rank 0 returns last, because the store may end with its process."""
        limit_s = self.limit_ms / 1000
        if not self._barrier(limit_s):
            return
        if self._runtime.settings.group_rank == 0:
            self._barrier(deadlines.COMPONENT_ENDS_MS / 1000)
        else:
            self.excuse()

    def _barrier(self, seconds: float) -> bool:
        ranks = self._runtime.settings.group_world_size
        if ranks == 1:
            return True
        store = self._connect()
        key = self._barrier_key
        end_s = time.monotonic() + seconds
        # Each waiting rank has a bit. Once all are set, none is cleared.
        own = 1 << self._runtime.settings.group_rank
        waiting = int(store.compare_set(key, "", "0"))
        while waiting.bit_count() < ranks:
            is_late = time.monotonic() >= end_s
            if is_late and not waiting & own:
                return False
            wanted = waiting & ~own if is_late else waiting | own
            if wanted == waiting:
                time.sleep(_POLL_S)
            waiting = int(store.compare_set(key, str(waiting), str(wanted)))
        self._generation += 1
        return True

    def excuse(self) -> None:
        """Let the other ranks pass the next barrier without this one. It has no effect before ``connect``."""
        if (store := self._store) is None:
            return
        own = 1 << self._runtime.settings.group_rank
        waiting = int(store.compare_set(self._barrier_key, "", "0"))
        while not waiting & own:
            waiting = int(store.compare_set(self._barrier_key, str(waiting), str(waiting | own)))

    def is_barrier_wanted(self) -> bool:
        """Return whether any rank has called ``try_barrier`` since the last barrier. Not a collective."""
        return self._runtime.settings.group_world_size > 1 and self._connect().check([self._barrier_key])

    @property
    def _barrier_key(self) -> str:
        return f"{self._name} meeting {self._generation}"


def _finish_kernels() -> None:
    """Wait for the GPU, because a rank whose collective is still queued there has not ended its batch."""
    if torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()
