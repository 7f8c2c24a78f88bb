"""A store that several Lighthouses share, with an election of the active one (docs/reference/lighthouse-service.md).

Safety does not depend on the election: each write is conditional on the stored epoch (rule L1).

A standby takes over when the active Lighthouse shows no sign of life, or at once after that one has had SIGTERM. A
Lighthouse that finds that it was replaced exits with status 1, and training continues.
"""

from __future__ import annotations

import base64
import json
import logging
import socket
import threading
import time
import uuid
from collections.abc import Callable

from lighthouse.common import wire
from lighthouse.common.deadlines import LEASE_TERM_S, STORE_S
from lighthouse.common.formats import FormatError, check_format
from lighthouse.common.messages import Process
from lighthouse.common.web_api import ApiError
from lighthouse.core.interface import Record
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.election import KEY, RENEW_EVERY_S, WATCH_EVERY_S, Candidate, Claim, Holder, Offer
from lighthouse.server.kv_store import AccessDenied, KeyValueStore
from lighthouse.server.storage import StorageError, finished_in, finished_out, offenders_in, offenders_out

logger = logging.getLogger(__name__)

_WARN_EVERY_S = 30.0
RECORD_FORMAT = 1


class SharedStorage:
    """A ``Storage`` in etcd or Kubernetes. Call ``await_turn`` before anything else.

    Args:
        kv_store: The underlying store.
        name: The store's name in messages.
    """

    def __init__(self, kv_store: KeyValueStore, name: str) -> None:
        self.candidate_name = f"{socket.gethostname()}/{uuid.uuid4().hex[:8]}"
        """This process's name in the election."""
        self._kv_store = kv_store
        self._name = name
        self._closing = threading.Event()
        self._renewer: threading.Thread | None = None
        """None or started, because ``close`` may join it from another thread at any time."""
        self._quiet_until_s = 0.0

    def await_turn(self, has_answered: Callable[[Claim], bool] = lambda claim: False) -> None:
        """Block until no other Lighthouse is active, without a deadline.

        Args:
            has_answered: Returns at once whether the holder of a claim has answered at its address since the last call.

        Raises:
            StorageError: The store rejects the credentials, or does not answer the first read.
        """
        first = self._retrying(lambda: self._kv_store.get(KEY))
        candidate = Candidate(self._kv_store, self.candidate_name, first, time.monotonic)
        logged = ""
        while True:
            if has_answered(candidate.claim):
                candidate.note_answer()
            try:
                if candidate.step():
                    return
            except ApiError as error:
                self._warn("cannot take part in the election", error)
                candidate.note_outage()
            if candidate.claim.name not in ("", logged):
                logged = candidate.claim.name
                logger.info("standing by for the Lighthouse %s", logged)
            time.sleep(WATCH_EVERY_S)

    def hold(self, on_lost: Callable[[str], object], offer: Callable[[], Offer] = Offer) -> None:
        """Keep the claim until ``close``. Both functions are called on another thread.

        Args:
            on_lost: Receives the name of a successor.
            offer: Returns what the standbys need to know at present.
        """
        renewer = threading.Thread(target=self._renew, args=(on_lost, offer), name="election", daemon=True)
        renewer.start()
        self._renewer = renewer

    def load(self, job_id: str) -> Record | None:
        """See Storage."""
        value, _ = self._retrying(lambda: self._kv_store.get(f"job/{job_id}"))
        return self._decode(value)

    def epoch(self, job_id: str) -> int | None:
        """See Storage."""
        record = self.load(job_id)
        return None if record is None else record.epoch

    def store(self, job_id: str, expected_epoch: int | None, record: Record) -> bool:
        """See Storage."""
        return self._write(job_id, record, lambda old: (None if old is None else old.epoch) == expected_epoch)

    def claim(self, job_id: str, loaded: Record | None, record: Record) -> bool:
        """See Storage."""
        return self._write(job_id, record, lambda old: old == loaded)

    def _write(self, job_id: str, record: Record, may_replace: Callable[[Record | None], bool]) -> bool:
        key = f"job/{job_id}"
        value = self._encode(record)

        def attempt() -> bool:
            stored, version = self._kv_store.get(key)
            if stored == value:  # An earlier attempt succeeded, but its reply was lost.
                return True
            if not may_replace(self._decode(stored)):
                return False
            if not self._kv_store.put(key, value, version):
                # The write may come from an earlier attempt of this Lighthouse.
                raise ApiError("another write changed the record")
            return True

        return self._retrying(attempt)

    def close(self) -> None:
        """Release the claim, so that a standby takes over at once."""
        self._closing.set()
        if self._renewer is not None:
            self._renewer.join(2 * LEASE_TERM_S)

    def _renew(self, on_lost: Callable[[str], object], offer: Callable[[], Offer]) -> None:
        holder = Holder(self._kv_store, self.candidate_name, time.monotonic)
        while not self._closing.is_set():
            try:
                if successor := holder.step(offer()):
                    on_lost(successor)
                    return
            except ApiError as error:
                self._warn("cannot renew its claim", error)
            self._closing.wait(RENEW_EVERY_S)
        try:
            holder.release()
        except ApiError as error:
            logger.warning("this Lighthouse cannot release its claim in the store %s: %s", self._name, error)

    def _warn(self, problem: str, error: ApiError) -> None:
        if time.monotonic() >= self._quiet_until_s:
            self._quiet_until_s = time.monotonic() + _WARN_EVERY_S
            logger.warning(
                "this Lighthouse %s in the store %s, and keeps trying: %s", problem, self._name, error
            )

    def _retrying[T](self, call: Callable[[], T]) -> T:
        deadline_s = time.monotonic() + STORE_S
        while True:
            try:
                return call()
            except ApiError as error:
                # Wrong credentials are final at the start. Later an operator may be in the middle of changing them.
                is_final = isinstance(error, AccessDenied) and self._renewer is None
                if is_final or self._closing.is_set() or time.monotonic() >= deadline_s:
                    raise StorageError(f"the store {self._name} cannot be used: {error}") from error
                self._warn("cannot read or write", error)
            time.sleep(0.05)

    def _encode(self, record: Record) -> str:
        quorum = None if record.q_last is None else wire.quorum_out(record.q_last).SerializeToString()
        return json.dumps(
            {
                "format": RECORD_FORMAT,
                "writer": self.candidate_name,
                "epoch": record.epoch,
                "quorum": None if quorum is None else base64.b64encode(quorum).decode(),
                "ended": record.ended,
                "gone": [(process.replica_id, process.incarnation, why) for process, why in record.gone],
                "finished": finished_out(record.finished),
                "offenders": offenders_out(record.offenders),
            }
        )

    def _decode(self, value: str) -> Record | None:
        if not value:
            return None
        try:
            fields = json.loads(value)
            check_format(f"the record in the store {self._name}", fields.get("format"), RECORD_FORMAT)
            quorum = None
            if fields["quorum"]:
                quorum = wire.quorum_in(pb.Quorum.FromString(base64.b64decode(fields["quorum"])))
            gone = tuple((Process(name, incarnation), why) for name, incarnation, why in fields["gone"])
            finished = finished_in(fields.get("finished"))
            offenders = offenders_in(fields.get("offenders", ()))
            return Record(fields["epoch"], quorum, fields["ended"], gone, finished, offenders)
        except FormatError as error:
            raise StorageError(str(error)) from error
        except (wire.WireError, wire.DecodeError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise StorageError(f"the store {self._name} cannot be read: {error!r}") from error
