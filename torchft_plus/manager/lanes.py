"""Builds the lane of each new quorum, away from the training thread, and knows which lane may be used."""

from __future__ import annotations

import contextlib
import hmac
import logging
import secrets
import socket
import threading
from collections.abc import Callable
from datetime import timedelta

from torch.distributed import DistError, PrefixStore, TCPStore

from lighthouse.timeouts import Timeouts
from torchft_plus.manager.transport import join_address, split_address
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.process_group.lane import Backend, Lane, LaneError, LaneSpec

logger = logging.getLogger(__name__)


def serve_store(host: str, timeout_ms: int) -> tuple[TCPStore, str]:
    """A leader's store, in which lanes find each other, and what the other leaders are told of it: "host:port/secret".

    torch would listen on all interfaces, so it is handed a socket. Keys lie under prefixes made from the secret.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
    port, timeout = listener.getsockname()[1], timedelta(milliseconds=timeout_ms)
    store = TCPStore(
        host,
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=timeout,
        master_listen_fd=listener.detach(),
    )
    return store, f"{join_address(host, port)}/{secrets.token_hex(16)}"


class LaneBuilder:
    """Owns the lanes of one rank.

    A build runs on a thread of its own: a newer quorum never waits for an older one's dead peers, and the training
    thread, which may sit in an FSDP collective with ranks that wait for the lane, is not involved.

    Args:
        report: called with the outcome of each build (any thread).
        wake: called when a lane is ready (any thread).
    """

    def __init__(
        self,
        backend: Backend,
        job_id: str,
        group_rank: int,
        timeouts: Timeouts,
        report: Callable[[pb.RankConfigured], None],
        wake: Callable[[], None],
    ) -> None:
        self._backend = backend
        self._job_id = job_id
        self._group_rank = group_rank
        self.timeouts = timeouts
        self._report = report
        self._wake = wake
        self._lock = threading.Lock()
        self._lane: Lane | None = None
        self._wanted = 0
        self._fenced = 0
        self._failed = 0
        """The last quorum whose lane could not be built."""
        self._threads: list[threading.Thread] = []
        self._hosted: dict[int, pb.WordConfigure] = {}
        """Quorums whose lanes have met in this group's own store."""

    def configure(self, word: pb.WordConfigure) -> None:
        """Build the lane of a quorum in the background; the lane before it is retired."""
        with self._lock:
            self._wanted = word.quorum_id
            old, self._lane = self._lane, None
            self._threads = [thread for thread in self._threads if thread.is_alive()]
            thread = threading.Thread(
                target=self._build, args=(word,), name=f"lane-{word.quorum_id}", daemon=True
            )
            self._threads.append(thread)
        if old is not None:
            old.retire()
        thread.start()

    def abort(self, quorum_id: int, reason: str) -> None:
        """Operations of this and older quorums end as failures, now and in future (any thread)."""
        with self._lock:
            self._fenced = max(self._fenced, quorum_id)
            lane = self._lane
        if lane is not None and lane.spec.quorum_id <= quorum_id:
            lane.abort(reason)
        self._wake()

    def current(self) -> Lane | None:
        """The lane of the newest quorum, if it is built and not given up."""
        with self._lock:
            lane = self._lane
            usable = lane is not None and lane.spec.quorum_id > self._fenced and lane.error is None
            return lane if usable else None

    def broken(self, quorum_id: int) -> LaneError | None:
        """Why the lane of this quorum does not work any more, though nobody here has given it up."""
        with self._lock:
            lane = self._lane
            kept = lane is not None and lane.spec.quorum_id == quorum_id > self._fenced
            return lane.error if lane is not None and kept else None

    def is_building(self, quorum_id: int) -> bool:
        """The lane of this quorum is not there yet, and may still come."""
        with self._lock:
            wanted = quorum_id == self._wanted and quorum_id > self._fenced
            return wanted and self._lane is None and quorum_id != self._failed

    def close(self, timeout_ms: int) -> None:
        """Retire the lane, and wait for builders: up to their deadline, or ``timeout_ms`` if that is less."""
        with self._lock:
            self._fenced = self._wanted
            lane, self._lane = self._lane, None
            threads = self._threads
        if lane is not None:
            lane.retire()
        for thread in threads:
            thread.join(min(self.timeouts.configure_ms, timeout_ms) / 1000)

    def _build(self, word: pb.WordConfigure) -> None:
        failure, peer_rank = "", -1
        try:
            if word.replica_rank == 0 and word.replica_world_size > 1:
                with self._lock:
                    self._hosted[word.quorum_id] = word
            lane = self._backend.create(self._spec(word))
            with self._lock:
                usable = word.quorum_id == self._wanted and word.quorum_id > self._fenced
                if usable:
                    self._lane = lane
            if not usable:
                lane.retire()
                return
        except LaneError as error:
            failure, peer_rank = str(error), -1 if error.peer_rank is None else error.peer_rank
        except (DistError, RuntimeError, OSError, ValueError) as error:
            # The store's host may have died between the quorum and now: an ordinary fault of this quorum.
            failure = f"store at {word.store_address.partition('/')[0]}: {error}"
        if failure:
            logger.warning("lane of quorum %d was not built: %s", word.quorum_id, failure)
            with self._lock:
                self._failed = word.quorum_id
        self._report(pb.RankConfigured(quorum_id=word.quorum_id, failure=failure, peer_rank=peer_rank))
        self._wake()
        self._delete_keys_before(word.quorum_id)

    def _delete_keys_before(self, quorum_id: int) -> None:
        """A store keeps every key for ever, and a month has thousands of quorums."""
        with self._lock:
            old = [self._hosted.pop(number) for number in list(self._hosted) if number < quorum_id]
        for word in old:
            with contextlib.suppress(RuntimeError):  # The leader is ending.
                store = self._spec(word).store
                for key in store.list_keys():
                    store.delete_key(key)

    def _spec(self, word: pb.WordConfigure) -> LaneSpec:
        address, _, secret = word.store_address.partition("/")
        host, port = split_address(address)
        store = TCPStore(
            host, port, is_master=False, timeout=timedelta(milliseconds=self.timeouts.configure_ms)
        )
        # Anybody can list the keys of a store, so those of one lane must not tell those of the next.
        lane = f"{self._job_id}/{word.quorum_id}/{self._group_rank}"
        prefix = hmac.digest(secret.encode(), lane.encode(), "sha256").hex()[:32]
        return LaneSpec(
            store=PrefixStore(prefix, store),
            rank=word.replica_rank,
            world_size=word.replica_world_size,
            quorum_id=word.quorum_id,
            build_timeout_ms=self.timeouts.configure_ms,
            timeout_ms=2 * self.timeouts.timeout_ms,  # The core's deadline comes first and names the culprit.
            name=f"quorum {word.quorum_id}",
        )
