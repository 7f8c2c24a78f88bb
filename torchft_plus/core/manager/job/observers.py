"""The points at which a front end takes part in the Manager's steps, and the order of those that do."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto
from typing import ClassVar

from lighthouse.common.messages import Head
from torchft_plus.core.manager.training.outcome import Ended, StepOutcome, StepPlan
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.joiner.fetch import FetchReport


class Stage(IntEnum):
    """When an observer is called, among the others. Those of one stage are called in the order in which they were added.

    A method may be a collective, so the order must be the same on all ranks.
    """

    ORDERS = auto()
    """Acts on orders from outside the job, as those of ``verify``."""
    AUTOMATIC_SAVES = auto()
    """Saves the state of the last commit, before anything else can change it for the next step."""
    RESUMING = auto()
    """Keeps track of the checkpoints from which the run resumes."""
    SCRIPT = auto()
    """Watches a script, and registers its state."""
    WINDOWS = auto()
    """Serves DiLoCo or LocalSGD."""
    FRAMEWORK = auto()
    """Follows ``SCRIPT``, because it registers only what the script has not."""
    TERMS = auto()
    """Compares the groups' settings, before any data is read under them."""
    DATA = auto()
    """Serves a data loader."""
    LATE = auto()
    """Needs the others to have run, or does not depend on the order."""
    LAYOUT = auto()
    """Comes last, because any of the others may declare the layout of the ranks."""


class StepObserver:
    """Follows the steps of one rank, on its training thread, once it is passed to ``RankParts.add``.

    Each method does nothing by default.
    """

    stage: ClassVar[Stage] = Stage.LATE

    def attached(self, reduction: AttachedReduction) -> None:
        """Called before the first step, when ``reduction`` has become part of every step."""

    def between_steps(self) -> None:
        """Called before a step begins and before ``shutdown``, when the script has applied the last step."""

    def first_start(self) -> None:
        """Called before this rank reports that it is ready. This is the last chance to register state."""

    def load_state(self) -> Head | None:
        """Called after every ``first_start``. Return the commit of a state that this has loaded in place of the script's."""
        return None

    def initial_digest(self) -> str:
        """Return a digest of unregistered state that a joiner receives. At step 0, a group fetches the state if it differs."""
        return ""

    def caught_up(self, report: FetchReport, replayed_steps: int) -> None:
        """Called when this group has loaded the state that it fetched, before ``step_begins``."""

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """Called when a step has begun. ``at_boundary`` is False within a backward, where the state may have changed."""

    def notes(self) -> Mapping[str, float]:
        """Return the numbers that this rank sends with the step. They are summed over the ranks of all contributors."""
        return {}

    def step_finished(self, outcome: StepOutcome) -> None:
        """Called when a step has ended, whatever its outcome, before any ``step_committed``."""

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """Called before a step is applied, with the sums of all observers' notes. They are equal on every rank of the job."""

    def before_update(self) -> None:
        """Called just before an optimizer applies or records a step."""

    def script_has_saved(self) -> None:
        """Called on the writer, after the script's ``saving`` block has written."""

    def has_left(self) -> None:
        """Called before ``Left`` reaches the script, and before ``save_last_state``."""

    def save_last_state(self, within_step: bool) -> None:
        """Called when the group has left and no other stays. With ``within_step``, it has abandoned a step."""

    def has_place_to_save(self) -> bool:
        """Return whether ``save_at_risk`` would write something. The answer must be the same on all ranks."""
        return False

    def save_at_risk(self, within_step: bool) -> None:
        """Called when this group may soon lose the only copy of the last commit. The running step may still continue."""
        self.save_last_state(within_step)

    def save_on_request(self) -> bool:
        """Called between two steps, in all groups that hold the state, if an operator has asked for a checkpoint.

        Return whether this observer takes the order, which then goes to no other. The answer must be the same on all ranks.
        It may put the save off until its trainer is between two steps.
        """
        if has_place := self.has_place_to_save():
            self.save_at_risk(within_step=False)
        return has_place

    def run_has_ended(self, ended: Ended) -> None:
        """Called before ``ended`` reaches the script."""

    def before_shutdown(self) -> None:
        """Called in ``shutdown``, after ``between_steps``, while the group is still in the run."""

    def close(self, wait: bool) -> None:
        """Called when the Manager has left the run. With ``wait``, slower ranks may get a moment to finish."""

    def has_requested_step(self) -> bool:
        """Return whether the script has asked for a step that has not begun. An error then applies to that step."""
        return False

    def loaded_at_first_step(self) -> None:
        """Called if a saved state has replaced this group's own while its first step was beginning."""

    def applies_updates(self) -> bool:
        """Return whether every update goes through ``record_or_step``, so that the state lags behind a commit until then."""
        return False
