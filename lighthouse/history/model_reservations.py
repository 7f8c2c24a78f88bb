"""The reservations that events show while a run is still going, so that those about the model are told at once. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import count

from lighthouse.common.reservations import Certainty, Code, Concern, Reservation
from lighthouse.history.event import Event
from lighthouse.history.record import RunRecord
from lighthouse.history.units import count_of

HEADING = "THE MODEL OR ITS SAVES MAY BE AFFECTED"
SUSPICION_HEADING = "A difference is suspected, not proven"
_OF_INCIDENTS = {
    "skip": Reservation(Code.STEPS_SKIPPED, "steps were skipped"),
    "not_compared": Reservation(Code.STATE_NOT_COMPARED, "not all of the state was compared"),
    "samples_lost": Reservation(Code.SAMPLES_LOST, "samples may have been lost or repeated"),
    "unfinished": Reservation(Code.SCRIPTS_KILLED, "scripts were killed before their end"),
    "own_counter": Reservation(
        Code.OWN_COUNTER,
        "a writer had missed steps, so any step counter of the script's own was wrong in its output",
    ),
    "crashed": Reservation(Code.CRASHED_WHILE_LEAVING, "ranks crashed while leaving"),
}
RANK_KINDS = {
    *_OF_INCIDENTS,
    "warning",
    "nonfinite",
    "not_saved",
    "batches_skipped",
    "spike",
    "divergence",
    "plan",
    "quorum",
}
"""The events of one rank that bear on a reservation. With DiLoCo or LocalSGD, commits do too."""


def heading_of(reservation: Reservation) -> str:
    """Return the words that introduce a reservation that may concern the model."""
    return SUSPICION_HEADING if reservation.certainty is Certainty.SUSPECTED else HEADING


def labels_of(reservations: Iterable[Mapping[str, str]]) -> list[str]:
    """Return the distinct codes of entries of ``coded_reservations``, for a status line."""
    labels = (
        f"{one['code']} (suspected)" if one.get("certainty") == Certainty.SUSPECTED else one["code"]
        for one in reservations
    )
    return list(dict.fromkeys(labels))


def reservations_in(over: Event) -> list[Reservation]:
    """Return the reservations that a launcher has stored in its last event."""
    codes = map(Code.read, over.texts("reservation_codes"))
    guesses = over.texts("guesses")
    known = over.texts("known")
    return [
        Reservation(code, text, is_guess=str(place) in guesses, is_known=str(place) in known)
        for place, code, text in zip(count(), codes, over.texts("reservations"))
    ]


def recorded(record: RunRecord, is_over: bool) -> Iterator[Reservation]:
    """Yield the reservations that do not depend on how the run ends. Until it is over, omit what is only pending."""
    kinds = {incident.kind for incident in record.incidents.values()}
    # A difference that a warning has shown replaces the suspicions with its code.
    shown = {one.code for one in record.reservations if one.is_known}
    yield from (one for kind, one in _OF_INCIDENTS.items() if kind in kinds and one.code not in shown)
    if record.has_dropped_nonfinite:
        yield Reservation(Code.NONFINITE_BATCHES, "batches were lost")
    yield from record.saves.reservations(is_over)
    yield from _of_batches(record)
    if is_over:
        yield from record.output.reservations()
    yield from record.programs.reservations()
    yield from (one for one in record.reservations if one.is_known or one.code not in shown)
    if diverged := sorted({name for one in record.digests.divergences for name in one.condemned}):
        text = f"{', '.join(diverged)} diverged and contributed gradients before that was detected"
        yield Reservation(Code.DIVERGED, text)
    if record.unseen_events:
        dropped = count_of(record.unseen_events, "event was", "events were")
        yield Reservation(Code.EVENTS_DROPPED, f"{dropped} dropped in transit")
    yield from record.shares.reservations()
    yield from (one for one in record.workers.reservations() if is_over or one.code is Code.WORKER_GIVEN_UP)


def _of_batches(record: RunRecord) -> Iterator[Reservation]:
    if record.has_short_steps and not any(one.code is Code.SHORT_STEPS for one in record.reservations):
        yield Reservation(Code.SHORT_STEPS, "steps lacked a part of the global batch")
    samples = f" with {count_of(record.skipped_samples, 'sample')}" if record.skipped_samples else ""
    for skip in record.incidents.values():
        # A loader takes a group whose batch was dropped for an absent one.
        if skip.kind == "batches_skipped" and skip.count > record.spikes["dropped"]:
            batches = count_of(skip.count, "batch of an absent group", "batches of absent groups")
            verb = "was" if skip.count == 1 else "were"
            yield Reservation(
                Code.BATCHES_SKIPPED,
                f"{batches}{samples} {verb} skipped",
            )
    if missing := record.contributions.missing:
        yield Reservation(
            Code.CONTRIBUTIONS_MISSING,
            f"{missing} of {record.contributions.expected} contributions {'is' if missing == 1 else 'are'} missing,"
            f" each one group's window of {record.unit.steps_per_commit} steps",
        )
    if "dropped" in record.spikes:
        yield Reservation(Code.SPIKES_DROPPED, "batches were dropped for gradient spikes")


def known_so_far(record: RunRecord) -> list[Reservation]:
    """Return the reservations of a running job that may concern the model."""
    return [one for one in recorded(record, is_over=False) if one.code.concerns is not Concern.TIME]


class Announcer:
    """Gives one message for each reservation that may concern the model."""

    def __init__(self) -> None:
        self._told: set[Reservation | Code] = set()

    def new_messages(self, record: RunRecord) -> list[str]:
        """Return the messages that no earlier call has returned."""
        messages: list[str] = []
        for reservation in known_so_far(record):
            # Unless it comes from a warning, the text may hold a count that keeps growing.
            key = reservation if reservation in record.reservations else reservation.code
            if self._told.isdisjoint((key, reservation)):
                self._told.update((key, reservation))
                messages.append(f"{heading_of(reservation)}: {reservation}. See docs/reservations.md")
        return messages
