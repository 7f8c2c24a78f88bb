"""Selection of the donors to fetch a snapshot from: the largest set with equal digests."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence

CHOICE_GRACE_S = 2
"""How long the first donors to respond wait for the others. All reach a boundary at about the same time."""


def largest_set(digests: Mapping[str, str], donors: Sequence[str]) -> str | None:
    """Return the most common digest. Ties go to the donor that comes first.

    Args:
        digests: The digests of the donors that have responded, by address.
        donors: All donors, ordered by replica rank.
    """
    reported = [digests[donor] for donor in donors if donor in digests]
    return max(reported, key=reported.count, default=None)


class DonorChoice:
    """Chooses a digest once, when all donors have responded or failed, or when the grace period has expired.

    Args:
        donors: Addresses, ordered by replica rank.
        grace_s: How long the first donors to respond wait for the others.
    """

    def __init__(self, donors: Sequence[str], grace_s: float) -> None:
        self._donors = donors
        self._grace_s = grace_s
        self._changed = threading.Condition()
        self._digests: dict[str, str] = {}
        self._failed: set[str] = set()
        # The chosen digest. The first thread that stops waiting sets it, and later answers do not change it.
        self._chosen: str | None = None
        self._stopped = False

    @property
    def chosen_donor(self) -> str:
        """The first donor of the chosen set."""
        with self._changed:
            return next((d for d in self._donors if self._digests.get(d) == self._chosen), "another donor")

    @property
    def agreeing(self) -> list[str]:
        """The donors that have reported the chosen digest so far, by replica rank."""
        with self._changed:
            return [donor for donor in self._donors if self._digests.get(donor, "") == self._chosen]

    def failed(self, donor: str) -> None:
        """Record that ``donor`` could not provide a manifest."""
        with self._changed:
            self._failed.add(donor)
            self._changed.notify_all()

    def wait_for_choice(self, donor: str, digest: str) -> bool:
        """Record a donor's digest and wait for the choice. Returns whether that digest was chosen."""
        with self._changed:
            self._digests[donor] = digest
            self._changed.notify_all()
            self._changed.wait_for(self._can_choose, self._grace_s)
            if self._chosen is None:
                self._chosen = largest_set(self._digests, self._donors)
                self._changed.notify_all()
            return digest == self._chosen

    def stop(self) -> None:
        """Wake all waiting threads, because the fetch is ending."""
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def _can_choose(self) -> bool:
        answered = self._digests.keys() | self._failed
        return self._chosen is not None or self._stopped or answered >= set(self._donors)
