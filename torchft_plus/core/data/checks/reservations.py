"""The reservations of the verdict about the training data."""

from __future__ import annotations

import logging
from collections.abc import Callable

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.differences import Differences

logger = logging.getLogger(__name__)


class DataReservations:
    """Reports each kind of doubt about ``data`` once, to the object that ``differences`` returns."""

    def __init__(self, differences: Callable[[], Differences], data: object) -> None:
        self._differences = differences
        self.name = f"the training data ({type(data).__name__})"
        self.is_repeatable = True
        """False once it is known that healthy groups can read different batches at one position."""
        self._may_differ = Reservation(
            Code.DATA_NOT_REPEATABLE, f"{self.name} may have given other batches than without a failure"
        )
        self._differs = Reservation(
            Code.DATA_NOT_REPEATABLE, f"{self.name} did not repeat its batches after a failure", is_known=True
        )
        self._reported: set[Reservation] = set()
        self._has_contributed = False
        self._withheld: tuple[str, Reservation] | None = None
        """A doubt of a process that has not contributed. It may have other files, and then its proof keeps it out."""

    @property
    def has_doubts(self) -> bool:
        """Whether this process is known to read batches that may not be those of an undisturbed job."""
        return not self.is_repeatable or bool(self._reported or self._withheld)

    def contributed(self) -> None:
        """Call when a gradient of this process has counted."""
        self._has_contributed = True
        if self._withheld:
            self._after_failure(*self._withheld)

    def differs(self, virtual_rank: int) -> None:
        """Report that a batch that was read again is not what it was."""
        self._after_failure(
            f"{self.name} does not repeat the batches of virtual rank {virtual_rank}. Its dataset, sampler or collator has a "
            "random generator or another state of its own, or has no seed, or the script has changed it. Seed its "
            "shuffles, and augment with the global generators. If it iterates over a set of strings, set PYTHONHASHSEED",
            self._differs,
        )

    def generators_are_unknown(self, virtual_rank: int) -> None:
        """Report that the global generators with which a rank would have begun its epoch cannot be worked out."""
        self._after_failure(
            f"{self.name} draws from a global generator that the script has also changed between two epochs, so the "
            f"batches of virtual rank {virtual_rank} may not be repeated. Seed that generator at the start of each epoch",
            self._may_differ,
        )

    def cannot_follow(self, attribute: str) -> None:
        """Report that the script has made a change whose effect on another rank is unknown."""
        self._after_failure(
            f"the script has changed {attribute} of {self.name}, and the value of an absent rank is unknown. Make the "
            "change in a method whose name begins with set_, and derive the rank's values there",
            self._may_differ,
        )

    def is_shared(self) -> None:
        """Report that two ranks read one stream object."""
        self._after_failure(
            f"two virtual ranks read one object as {self.name}. Create the stream where its loader is built",
            self._may_differ,
        )

    def copy_was_changed(self) -> None:
        """Report that the script has changed another rank's loader, through a variable that building it has rebound."""
        self._report(
            f"the script has changed a copy of {self.name} instead of its own. The code that builds the loader also runs "
            "for other ranks, and overwrites the variables that it sets. Make the change through the loader's dataset attribute",
            Reservation(Code.DATA_CHANGE_MISSED, f"a change of {self.name} may have had no effect"),
        )

    def restarted_after_changes(self, are_restored: bool) -> None:
        """Report that this process has got the state of an autosave or a donor, whose script had changed the data."""
        effect = (
            "It continues with the values that came with its state. That is right unless the ranks had different ones, or code at "
            "the start of an epoch adds to them"
            if are_restored
            else "Those changes cannot be restored. That is right only if the script repeats them before it reads a batch"
        )
        self._report(
            f"the script had changed {self.name} in steps that this process has missed. {effect}",
            Reservation(Code.DATA_CHANGE_RESTARTED, f"the changes to {self.name} may differ since a restart"),
        )

    def read_ahead(self, attribute: str, is_known: bool) -> None:
        """Report that the script has changed a stream whose next batch was read already, unlike in the stock job."""
        effect = "has taken effect" if is_known else "may have taken effect"
        self._report(
            f"the script has changed {attribute} of {self.name} within an epoch. A stream is read one batch ahead to find "
            "its end, so such a change takes effect one batch later than in the stock job. Make the change between epochs, "
            "or let the stream derive the value from its own position",
            Reservation(
                Code.DATA_CHANGE_LATE, f"a change of {self.name} {effect} one batch late", is_known=is_known
            ),
        )

    def groups_differ(self, advice: str, in_labels: bool) -> None:
        """Report that a committed step has dealt out different readings of one stream.

        Unless they differ ``in_labels``, the samples may be equal and only their augmentation not.
        """
        self.is_repeatable = False
        self._report(
            f"the groups have read different batches from {self.name}, so samples may be repeated and left out. {advice}",
            Reservation(
                Code.GROUPS_DATA_DIFFERS,
                f"the groups read different batches from {self.name}",
                is_guess=not in_labels,
            ),
            is_trained=True,
        )

    def _after_failure(self, text: str, reservation: Reservation) -> None:
        halts = reservation.is_known and reservation.code not in self._differences().accepted
        if not (self._has_contributed or halts):
            if self._withheld is None or reservation.is_known:
                self._withheld = (text, reservation)
            return
        self._withheld = None
        self.is_repeatable = False
        if self._differs not in self._reported:  # After that, a suspicion adds nothing.
            self._report(text, reservation)

    def _report(self, text: str, reservation: Reservation, is_trained: bool = False) -> None:
        if reservation not in self._reported:
            self._reported.add(reservation)
            logger.warning("%s", text)
            self._differences().report(reservation, text, is_trained)
