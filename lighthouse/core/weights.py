"""The directory of published weights: which learners offer which versions, and where a reader should download. Pure.

Nothing here is stored or affects a quorum. Learners and readers repeat their reports, so a restarted Lighthouse
has the whole directory again within seconds.

Only learners define versions. The first two readers of a version download it from the learners, and each later
one from two earlier readers. The learners therefore send about two copies, however many readers there are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from lighthouse.common.messages import Head

REPORT_EVERY_MS = 2_000
FORGET_AFTER_MS = 5 * REPORT_EVERY_MS
MAX_READERS = 65_536
_DIRECT_READERS = 2
_CONNECTIONS = 16
"""A reader gets this many learners' addresses, but at least two for each part."""

Topic = tuple[str, str]
"""A job and the name of its published weights."""
Source = tuple[str, str]
"""An address and the digest of the part that it serves."""
_Download = tuple[str, tuple[str, ...]]
"""A reader's address and the digests of a version."""


@dataclass(frozen=True, slots=True)
class Held:
    """A version, or one rank's part of it."""

    head: Head
    digest: str
    published_ms: int
    first_quorum_id: int = 0
    """The first quorum of the process that published it. See ``position``."""


@dataclass(frozen=True, slots=True)
class Learner:
    """The last report of a rank that publishes."""

    replica_id: str
    group_rank: int
    group_world_size: int
    address: str
    parts: tuple[Held, ...]
    heard_ms: int


@dataclass(frozen=True, slots=True)
class Reader:
    """The last report of a reader."""

    worker: str
    version: Held | None
    heard_ms: int


@dataclass(frozen=True, slots=True)
class Offer:
    """A version of which at least one group has every part."""

    head: Head
    digests: tuple[str, ...]
    published_ms: int
    groups: tuple[tuple[str, ...], ...]
    """For each group that has it, the addresses of its ranks."""
    first_quorum_id: int
    """The lowest among these groups, so that a group which joins later does not make the version new again."""


def position(version: Held | Offer) -> Head:
    """Return a head whose ``order`` sorts ``version``.

    A run that resumes after a total loss publishes a head of an old quorum, which must follow the steps that were lost.
    """
    return Head(version.head.step, max(version.head.quorum_id, version.first_quorum_id))


@dataclass(slots=True)
class _Listing:
    learners: dict[tuple[str, int], Learner] = field(default_factory=dict[tuple[str, int], Learner])
    readers: dict[str, Reader] = field(default_factory=dict[str, Reader])
    downloads: dict[str, _Download] = field(default_factory=dict[str, _Download])
    """What each serving reader was last sent to download, in the order of their requests."""
    offers: list[Offer] | None = None
    """A cache, newest first."""


class WeightsDirectory:
    """The learners and readers of all jobs."""

    def __init__(self) -> None:
        self._listings: defaultdict[Topic, _Listing] = defaultdict(_Listing)
        self._reader_count = 0
        self._expired_ms = 0

    def note_learner(self, topic: Topic, learner: Learner, leaving: bool = False) -> bool:
        """Record a learner's report. Returns whether it has changed what is offered."""
        listing = self._listings[topic]
        key = (learner.replica_id, learner.group_rank)
        before = listing.learners.get(key)
        if not leaving:
            listing.learners[key] = learner
        elif before is not None and before.address == learner.address:
            del listing.learners[key]
        changed = _offered(before) != _offered(listing.learners.get(key))
        if changed:
            listing.offers = None
        return changed

    def note_reader(self, topic: Topic, reader_id: str, reader: Reader, leaving: bool = False) -> None:
        """Record a reader's report. Raises ValueError if there are too many readers."""
        if leaving:
            if topic in self._listings:
                self._forget_reader(self._listings[topic], reader_id)
            return
        if topic not in self._listings or reader_id not in self._listings[topic].readers:
            if self._reader_count >= MAX_READERS:
                raise ValueError(f"this Lighthouse already has {MAX_READERS} readers of weights")
            self._reader_count += 1
        self._listings[topic].readers[reader_id] = reader

    def expire(self, now_ms: int) -> None:
        """Forget the learners and readers that have been silent for too long."""
        if now_ms - self._expired_ms < REPORT_EVERY_MS // 2:
            return
        self._expired_ms = now_ms
        oldest_ms = now_ms - FORGET_AFTER_MS
        for topic, listing in list(self._listings.items()):
            for key in [key for key, learner in listing.learners.items() if learner.heard_ms < oldest_ms]:
                del listing.learners[key]
                listing.offers = None
            for reader_id in [key for key, reader in listing.readers.items() if reader.heard_ms < oldest_ms]:
                self._forget_reader(listing, reader_id)
            if not (listing.learners or listing.readers):
                del self._listings[topic]

    def newest(
        self, topic: Topic, after: Head | None = None, at_least: int = 0, failed: Container[Source] = ()
    ) -> Offer | None:
        """Return the newest version after the ``position`` ``after`` for which every part has a source that has not ``failed``.

        If groups differ at one head, the version of the most groups wins. Their parts are never combined.
        """
        listing = self._listings.get(topic, _Listing())
        if listing.offers is None:
            listing.offers = _offers(listing.learners.values())
        for offer in listing.offers:
            if after is not None and position(offer).order <= after.order:
                break
            # An older quorum's higher step was rolled back, so it cannot satisfy ``at_least``.
            if offer.head.step < at_least:
                break
            if all(
                any((group[rank], digest) not in failed for group in offer.groups)
                for rank, digest in enumerate(offer.digests)
            ):
                return offer
        return None

    def is_everywhere(self, topic: Topic, offer: Offer) -> bool:
        """Return whether every group that publishes has ``offer``."""
        return len(offer.groups) >= len({name for name, _ in self._listings[topic].learners})

    def assign(
        self, topic: Topic, reader_id: str, address: str, offer: Offer, failed: Container[Source] = ()
    ) -> tuple[list[Source], list[str]]:
        """Record that a reader downloads ``offer``. Returns its learners, and the readers that it should prefer.

        ``address`` is where the reader serves others, or empty. It comes from the query, because a report that the
        reader wrote before it began to serve may arrive later.
        """
        listing = self._listings[topic]
        listing.downloads.pop(reader_id, None)
        earlier = [
            reader_address
            for reader_address, digests in listing.downloads.values()
            if digests == offer.digests
        ]
        if address and reader_id in listing.readers:
            listing.downloads[reader_id] = (address, offer.digests)
        most = max(2, _CONNECTIONS // len(offer.digests))
        turn = most * len(earlier) % len(offer.groups)
        groups = offer.groups[turn:] + offer.groups[:turn]
        learners: list[Source] = []
        for rank, digest in enumerate(offer.digests):
            sources = [(group[rank], digest) for group in groups]
            learners += [source for source in sources if source not in failed][:most]
        if len(earlier) < _DIRECT_READERS:
            return learners, []
        first = (len(earlier) - _DIRECT_READERS) // 2
        return learners, earlier[first : first + 2]

    def readers(self, job_id: str) -> list[tuple[str, Reader]]:
        """Return a job's readers, each with the name of the weights that it reads."""
        found = [
            (name, reader)
            for (job, name), listing in self._listings.items()
            if job == job_id
            for reader in listing.readers.values()
        ]
        return sorted(found, key=lambda pair: (pair[0], pair[1].worker))

    def _forget_reader(self, listing: _Listing, reader_id: str) -> None:
        if listing.readers.pop(reader_id, None) is not None:
            self._reader_count -= 1
        listing.downloads.pop(reader_id, None)


def _offered(learner: Learner | None) -> object:
    return learner and (learner.address, [(part.head, part.digest) for part in learner.parts])


def _offers(learners: Iterable[Learner]) -> list[Offer]:
    """Return the versions of which at least one group has every rank's part, newest first."""
    by_group: defaultdict[tuple[str, int, Head], dict[int, tuple[str, Held]]] = defaultdict(dict)
    for learner in learners:
        for part in learner.parts:
            parts_by_rank = by_group[learner.replica_id, learner.group_world_size, part.head]
            parts_by_rank[learner.group_rank] = (learner.address, part)
    by_version: defaultdict[tuple[Head, tuple[str, ...]], list[list[tuple[str, Held]]]] = defaultdict(list)
    for (_, size, head), found in by_group.items():
        if len(found) == size:
            ranks = [found[rank] for rank in range(size)]
            by_version[head, tuple(part.digest for _, part in ranks)].append(ranks)
    offers: list[Offer] = []
    for (head, digests), groups in by_version.items():
        leaders = [ranks[0] for ranks in groups]
        offer = Offer(
            head=head,
            digests=digests,
            published_ms=min(part.published_ms for _, part in leaders),
            groups=tuple(tuple(address for address, _ in ranks) for ranks in groups),
            first_quorum_id=min(part.first_quorum_id for _, part in leaders),
        )
        offers.append(offer)
    return sorted(offers, key=lambda offer: (position(offer).order, len(offer.groups)), reverse=True)
