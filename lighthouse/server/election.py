"""Elects the active one of several Lighthouses that share a store. It starts no thread, and is given its clock.

Safety does not depend on the election (rule L1), so a wrong takeover costs only a process.

The active Lighthouse holds a *claim* in the store. In etcd, the claim has a lease, which etcd lets expire. Kubernetes has
nothing of the kind, and each renewal would be a write to the cluster's database. There the claim is not renewed. It names
an address, at which a standby checks that the holder serves. A standby that gets no answer marks the claim as *contested*,
and takes over unless the holder removes the mark in time.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from lighthouse.common.addresses import is_address
from lighthouse.common.deadlines import IDLE_LEASE_TERM_S, LEASE_TERM_S
from lighthouse.server.kv_store import EXPIRES, Etcd, KeyValueStore

KEY = "holder"
RENEW_EVERY_S = 0.25
"""The interval of the holder's steps. Only with etcd does each of them call the store."""
WATCH_EVERY_S = RENEW_EVERY_S / 2
"""The interval of a standby's steps."""


@dataclass(frozen=True, slots=True)
class Offer:
    """What the holder of a Lease tells the standbys."""

    address: str = ""
    """Its gRPC address; empty until it listens."""
    http_port: int = 0
    """The dashboard's port on the same host, or 0."""
    term_s: float = LEASE_TERM_S
    """A standby may take over after this long without a sign of life."""
    is_contested: bool = False


@dataclass(frozen=True, slots=True)
class Claim:
    """The content of the key. An empty ``name`` means that no Lighthouse is active."""

    name: str = ""
    offer: Offer | None = None
    """None in etcd, and in a Lease that holds only a name. Both have the fixed term."""
    expires: bool = False
    """The store removes the claim when its holder stops renewing it."""

    @property
    def term_s(self) -> float:
        """See ``Offer``."""
        return LEASE_TERM_S if self.offer is None else self.offer.term_s


def lease_text(name: str, offer: Offer) -> str:
    """Return a claim for a Lease."""
    return f"{name} {json.dumps(asdict(offer))}"


def read_claim(text: str) -> Claim:
    """Parse the claim of any release."""
    name, _, rest = text.removesuffix(EXPIRES).partition(" ")
    if not rest.startswith("{"):
        return Claim(name, expires=text.endswith(EXPIRES))
    try:
        fields = json.loads(rest)
        offer = Offer(
            str(fields["address"]),
            int(fields["http_port"]),
            float(fields["term_s"]),
            bool(fields["is_contested"]),
        )
    except (ValueError, KeyError, TypeError, OverflowError):
        offer = None
    is_usable = (
        offer is not None
        and (not offer.address or is_address(offer.address))
        and 0 <= offer.http_port < 1 << 16
        and 0 < offer.term_s < math.inf
    )
    # A live holder repairs a damaged claim, so it can be contested like one that has no address yet.
    return Claim(name, offer if is_usable else Offer(term_s=IDLE_LEASE_TERM_S))


def _write_claim(kv_store: KeyValueStore, name: str, offer: Offer, current: tuple[str, str]) -> bool:
    if isinstance(kv_store, Etcd):
        return kv_store.claim(KEY, name, current)
    _, version = current
    return kv_store.put(KEY, lease_text(name, offer), version)


class Candidate:
    """A Lighthouse that waits for its turn.

    Args:
        kv_store: The store.
        name: This process's name in claims.
        first: The key's current value and version.
        clock: Returns a monotonic time in seconds.
    """

    def __init__(
        self, kv_store: KeyValueStore, name: str, first: tuple[str, str], clock: Callable[[], float]
    ) -> None:
        text, _ = first
        # The claim that it has last read.
        self.claim = read_claim(text)
        self._kv_store = kv_store
        self._name = name
        self._clock = clock
        # The key's value and version at the last read. ``claim`` is parsed from that value.
        self._seen = first
        # When ``_seen`` last changed, or the store last failed. The holder's time to answer a contest runs from it.
        self._changed_s = clock()
        self._read_s = -math.inf
        # The time of the holder's last sign of life.
        self._alive_s = clock()
        # The holder has answered a contest, and nothing at its address since.
        self._is_out_of_reach = False

    def note_answer(self) -> None:
        """Record that the holder has just answered at its address."""
        self._alive_s = self._clock()
        self._is_out_of_reach = False

    def note_outage(self) -> None:
        """Record that the store has not answered. The holder could not use it either, so that time does not count."""
        self._alive_s = self._clock()
        self._changed_s = self._clock()

    def step(self) -> bool:
        """Do what is due, and return whether this Lighthouse is now the active one. Raises ApiError."""
        if not self._is_read_due():
            return False
        self._read()
        # This Lighthouse's own name is left by an earlier attempt whose reply was lost.
        if self.claim.name in ("", self._name) or self._has_lapsed():
            return _write_claim(self._kv_store, self._name, Offer(), self._seen)
        offer = self.claim.offer
        if offer is not None and not offer.is_contested and self._silent_s() >= offer.term_s / 3:
            contested = lease_text(self.claim.name, replace(offer, is_contested=True))
            _, version = self._seen
            self._kv_store.put(KEY, contested, version)
            self._read()
        return False

    def _silent_s(self) -> float:
        return self._clock() - self._alive_s

    def _is_read_due(self) -> bool:
        if self.claim.offer is None or not self.claim.offer.address:
            return True
        # The term may have become shorter since the last read, so a silence is looked into at once.
        is_silent = self._silent_s() >= 2 * WATCH_EVERY_S
        every_s = self.claim.term_s / 12 if is_silent else IDLE_LEASE_TERM_S
        return self._clock() - self._read_s >= every_s

    def _read(self) -> None:
        current = self._kv_store.get(KEY)
        self._read_s = self._clock()
        if current == self._seen:
            return
        was_contested = self._is_contested()
        self._seen = current
        self._changed_s = self._read_s
        text, _ = current
        self.claim = read_claim(text)
        if not self._is_contested():
            self._alive_s = self._read_s
            self._is_out_of_reach = was_contested

    def _is_contested(self) -> bool:
        return self.claim.offer is not None and self.claim.offer.is_contested

    def _has_lapsed(self) -> bool:
        term_s = self.claim.term_s
        if self.claim.expires or self._silent_s() < term_s:
            return False
        if self.claim.offer is None:
            return True
        # If the network blocks its address, the store is the holder's only way to answer.
        patience_s = term_s if self._is_out_of_reach else 2 * term_s / 3
        return self._is_contested() and self._clock() - self._changed_s >= patience_s


class Holder:
    """The active Lighthouse. The arguments are those of ``Candidate``."""

    def __init__(self, kv_store: KeyValueStore, name: str, clock: Callable[[], float]) -> None:
        self._kv_store = kv_store
        self._name = name
        self._clock = clock
        # The offer that the store is known to have; None after a step that has failed.
        self._stored: Offer | None = None
        # When to check the claim again, if it needs no renewal.
        self._due_s = -math.inf

    def step(self, offer: Offer) -> str:
        """Keep the claim, with this offer. Return the name of a successor, if there is one. Raises ApiError."""
        must_renew = isinstance(self._kv_store, Etcd)
        began_s = self._clock()
        if not must_renew and offer == self._stored and began_s < self._due_s:
            return ""
        self._stored = None
        current = self._kv_store.get(KEY)
        text, _ = current
        if successor := self._successor_in(text):
            return successor
        is_current = not must_renew and text == lease_text(self._name, offer)
        if is_current or _write_claim(self._kv_store, self._name, offer, current):
            self._stored = offer
            # A standby waits for two thirds of the term after it has contested the claim.
            self._due_s = began_s + offer.term_s / 4
        return ""

    def release(self) -> None:
        """Give up the claim, so that a standby takes over at once. Raises ApiError."""
        # A standby contests the claim of a Lighthouse that has stopped listening, which makes one write fail.
        for _ in range(2):
            text, version = self._kv_store.get(KEY)
            if self._successor_in(text) or self._kv_store.put(KEY, "", version):
                return

    def _successor_in(self, text: str) -> str:
        name = read_claim(text).name
        return "" if name == self._name else name
