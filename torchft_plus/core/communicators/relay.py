"""Connects the members' in-process stores during a build, so that torch's backends need no store that listens.

Those backends take a ``Store``, and some call it from threads of their own. So each gets a plain ``HashStore``, which needs
no GIL and has no server that could die. While they connect, each key has one writer and is written once, so copying
the keys to the other members is all that they need.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Generator, Sequence
from datetime import timedelta
from typing import Any

from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.rendezvous import Rendezvous, poll_interval_s

logger = logging.getLogger(__name__)

_CANCELLED_POLL_S = 0.1


@contextlib.contextmanager
def relayed(spec: CommunicatorSpec, own_keys: Sequence[str] = ()) -> Generator[None]:
    """While the block runs, exchange the keys of ``spec.store`` over ``spec.rendezvous``, if there is one.

    If the rendezvous fails, the build is cancelled.

    Args:
        own_keys: The keys that the block writes. They are needed for torch 2.9, which cannot list a store's keys.
    """
    if spec.rendezvous is None:
        yield
        return
    spec.store.set_timeout(timedelta(milliseconds=spec.build_timeout_ms or spec.timeout_ms))
    relay = _Relay(spec, spec.rendezvous, own_keys)
    thread = threading.Thread(target=relay.run, name=f"relay of communicator {spec.quorum_id}", daemon=True)
    thread.start()
    try:
        yield
    finally:
        relay.ended.set()
        thread.join()


class _Relay:
    """Publishes each key that this member writes under the next of its numbered topics, and reads the peers' topics."""

    def __init__(self, spec: CommunicatorSpec, rendezvous: Rendezvous, own_keys: Sequence[str]) -> None:
        self._spec = spec
        self._store: Any = spec.store  # torch takes bytes, although its annotations do not say so.
        self._rendezvous = rendezvous
        self._own_keys = own_keys
        self._copied: set[str] = set()
        # How many keys of each member have been copied, by rank.
        self._counts = [0] * spec.world_size
        self.ended = threading.Event()

    def run(self) -> None:
        started_s = time.monotonic()
        try:
            while not self.ended.wait(self._pause_s(time.monotonic() - started_s)):
                self._send()
                self._receive()
            self._send()  # This member may be connected before its peers are.
        except RuntimeError as error:
            logger.warning("the rendezvous of %s has failed: %s", self._spec.name, error)
            self._spec.cancelled.set()

    def _pause_s(self, waited_s: float) -> float:
        # A cancelled build cannot be interrupted, but it ends before its timeout if the peers' keys still arrive.
        return _CANCELLED_POLL_S if self._spec.cancelled.is_set() else poll_interval_s(waited_s)

    def _send(self) -> None:
        store = self._store
        rank = self._spec.rank
        for key in store.list_keys() if hasattr(store, "list_keys") else self._own_keys:
            if key not in self._copied and store.check([key]):
                self._rendezvous.put(self._next_topic(rank), key.encode() + b"\0" + store.get(key))
                self._note(rank, key)

    def _receive(self) -> None:
        for rank in range(self._spec.world_size):
            if rank != self._spec.rank and (entry := self._rendezvous.get(self._next_topic(rank), rank)):
                key, _, value = entry.partition(b"\0")
                self._store.set(key.decode(), value)
                self._note(rank, key.decode())

    def _next_topic(self, rank: int) -> str:
        return f"key {self._counts[rank]}"

    def _note(self, rank: int, key: str) -> None:
        self._counts[rank] += 1
        self._copied.add(key)
