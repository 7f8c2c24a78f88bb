"""What the logs say about the group on which the job's final output depends (docs/protocol.md, E7). Pure."""

from __future__ import annotations

from enum import Enum, IntEnum, auto

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event

SEED_CHECKPOINT = "seed checkpoint"
"""The name of the only save of a job that does not train. No Manager makes it, so its events have no ``commit``."""


def writer_failed(writer: str) -> str:
    """Return why the output may be missing if the final writer has failed."""
    return f"the script of {writer}, which writes it, did not run to its end"


class Claim(IntEnum):
    """How the final writer is known. At the same step, a claim replaces any that is not greater."""

    NONE = 0
    """Training is not over, or the process that was the writer has been replaced."""
    FIRST_GROUP = 1
    """A script has loaded a checkpoint and found no step left to take, so it has left the output to the first group."""
    ANY_GROUP = 2
    """A script that has trained has named no writer, because the output does not depend on one group."""
    NAMED = 3
    """Another group has named it."""
    OWN = 4
    """It has named itself."""
    TOOK_OVER = 5


class Arrival(Enum):
    """The state of a process that has had to fetch the state, and has not taken a step with it since."""

    FETCHING = auto()
    HAS_STATE = auto()


class Output:
    """Follows the ``end`` and ``took_over`` events. A later step shows that they did not concern the end of the run."""

    def __init__(self) -> None:
        self.claim = Claim.NONE
        self.is_saved = False
        """The checkpoint of the last step has been written."""
        self.is_seed = False
        """The job only creates a seed checkpoint, which ``is_saved`` then refers to."""
        self._named = ""
        self._step = 0
        """The step of ``claim``."""
        self._first_group = ""
        """Empty without a launcher."""
        self._has_begun: dict[str, bool] = {}
        """For each group that has ever begun a step, whether its newest process has."""
        self._views: dict[str, tuple[Claim, str]] = {}
        """Whom the newest process of each group has taken for the writer since its last commit, by its greatest claim."""
        self._failed: set[str] = set()
        """The groups that have lost a rank or a host since their last start."""
        self._arrivals: dict[str, Arrival] = {}
        """The groups whose newest process is arriving. It has made none of the saves that follow the newest step."""
        self._late_first_members: set[str] = set()
        """The groups that were arriving as the first member of a quorum, which may be the writer without a takeover."""
        self._gaps: dict[Reservation, int] = {}
        """A caveat for each change of the writer that skipped some of the script's own code, with its step."""

    @property
    def writer(self) -> str:
        """The final writer. Empty until training is over, and if the output does not depend on one group."""
        return self._resolve(self.claim, self._named)

    @property
    def resumed_at_end(self) -> bool:
        """Whether the run has loaded a checkpoint and found no step left to take."""
        return self.claim is Claim.FIRST_GROUP and not self._has_begun

    def has_declined(self, group: str) -> bool:
        """Return whether the group's newest process has left the output to another, as a restarted writer may."""
        return group in self._views and self._resolve(*self._views[group]) not in ("", group)

    def has_arrived_late(self, group: str) -> bool:
        """Return whether the group's newest process lacked the state in the last step, or joined after it."""
        return group in self._arrivals

    def add(self, event: Event) -> None:
        """Process one event."""
        match event.kind:
            case "run":
                self._first_group = next(iter(event.texts("groups")), "")
            case "start" if event.group_rank == 0:
                self._started(event.replica_id)
            case "quorum":
                self._joined(event)
            case "catching_up":
                self._arrivals[event.replica_id] = Arrival.FETCHING
            case "in_sync" if event.replica_id in self._arrivals:
                self._arrivals[event.replica_id] = Arrival.HAS_STATE
            case "commit":
                self._committed(event)
            case "exit" if event.fields.get("first"):
                self._failed.add(event.subject)
            case "host" if event.text("state") == "lost":
                self._failed.add(event.subject)
            case "save_due" | "saving" if (
                event.text("name") == SEED_CHECKPOINT and "commit" not in event.fields
            ):
                self.is_seed = True
                if event.kind == "saving":  # A restarted writer overwrites it in place.
                    self.is_saved = False
            case "saved" if event.fields.get("last"):
                self.is_saved = True
            case "announce" if event.text("cause") == "total_loss":
                self.roll_back()
            case "end" if event.fields.get("done"):
                self._ended(event)
            case "took_over":
                self._took_over(event)
            case _:
                pass

    def roll_back(self) -> None:
        """Note a total loss. The steps that follow have been committed before."""
        self._step = 0
        self.claim = Claim.NONE

    def reservations(self) -> list[Reservation]:
        """Return the caveats for the verdict."""
        return [gap for gap, step in self._gaps.items() if step >= self._step]

    def _resolve(self, claim: Claim, named: str) -> str:
        return self._first_group if claim is Claim.FIRST_GROUP else named

    def _started(self, group: str) -> None:
        self.is_seed = False
        self._views.pop(group, None)
        self._arrivals.pop(group, None)
        self._failed.discard(group)
        if group in self._has_begun:
            self._has_begun[group] = False
        if group == self._named:
            self.claim = Claim.NONE

    def _joined(self, quorum: Event) -> None:
        group = quorum.replica_id
        self._has_begun[group] = True
        if group in self._arrivals and group in quorum.texts("members")[:1]:
            self._late_first_members.add(group)

    def _committed(self, event: Event) -> None:
        self._has_begun[event.replica_id] = True
        if event.did_its_part or self._arrivals.get(event.replica_id) is Arrival.HAS_STATE:
            self._arrivals.pop(event.replica_id, None)
            self._late_first_members.discard(event.replica_id)
        self._views.pop(event.replica_id, None)
        if event.integer("step") > self._step:
            self._step = event.integer("step")
            self.claim = Claim.NONE
            self._named = ""
            self.is_saved = False

    def _ended(self, event: Event) -> None:
        if writer := event.text("writer"):
            if writer == event.replica_id and writer in self._arrivals and self.claim is not Claim.TOOK_OVER:
                self._note_late_writer(writer, event)
            self._take(Claim.OWN if writer == event.replica_id else Claim.NAMED, writer, event)
        elif self._has_begun.get(event.replica_id):
            self._take(Claim.ANY_GROUP, "", event)
        elif event.integer("step"):
            if self._named in self._failed:  # Its restart may begin only after this script has ended.
                self.claim = Claim.NONE
            self._take(Claim.FIRST_GROUP, "", event)

    def _took_over(self, event: Event) -> None:
        if event.text("previous") in self._late_first_members:
            self._note_late_writer(event.text("previous"), event)
        self._take(Claim.TOOK_OVER, event.replica_id, event)
        if not event.fields.get("complete"):
            text = (
                f"{event.replica_id} took over the output from {event.text('previous')}, which may not have run all"
                " of the script's own code, so whatever that code writes may be missing"
            )
            self._gaps[Reservation(Code.INCOMPLETE_TAKEOVER, text)] = event.integer("step")

    def _note_late_writer(self, writer: str, event: Event) -> None:
        text = (
            f"{writer} became the writer without having taken the last step, so whatever the script's own code"
            " writes in that step may be missing"
        )
        self._gaps[Reservation(Code.LATE_WRITER, text)] = event.integer("step")

    def _take(self, claim: Claim, named: str, event: Event) -> None:
        if event.group_rank == 0:  # The other ranks may not have learned of a takeover.
            view = (claim, named)
            self._views[event.replica_id] = max(view, self._views.get(event.replica_id, view))
        if (event.integer("step"), claim) >= (self._step, self.claim):
            self._step = event.integer("step")
            self.claim = claim
            self._named = named
