"""Pure bookkeeping for a training loop: how each step began, and which optimizer has acted on which vote."""

from __future__ import annotations

from enum import Enum


class OpenedBy(Enum):
    """The event that opened a step."""

    CALL = "start_step"
    ZERO_GRAD = "zero_grad"
    FORWARD = "a forward of a wrapped model"
    GRADIENT = "a gradient"


class StepVotes:
    """Lets several optimizers of a Manager follow (act on) one vote, each at most once.

    A vote expires for all optimizers when a forward, a gradient or ``start_step`` opens the next step. It expires for a
    single optimizer when that optimizer's ``zero_grad`` is called.
    """

    def __init__(self) -> None:
        self.opened_by = OpenedBy.CALL
        """The event that opened the last step."""
        self.wanted = False
        """Whether ``zero_grad`` has requested a step that has not begun. The next call that needs a step opens it."""
        self._votes = 0
        self._vote_is_valid = False
        """True while an optimizer may still act on the last vote."""
        self._followed: dict[int, int] = {}

    def opens(self, opened_by: OpenedBy) -> None:
        """Record that a step begins."""
        self.opened_by = opened_by
        self.wanted = False
        if opened_by is not OpenedBy.ZERO_GRAD:
            self._vote_is_valid = False

    def finished(self) -> None:
        """Record that a step has ended with a vote."""
        self._votes += 1
        self._vote_is_valid = True

    def forgo(self, follower: int) -> None:
        """Expire all votes so far for an optimizer that drops its gradients."""
        self._followed[follower] = self._votes

    def may_follow(self, follower: int) -> bool:
        """Return whether the last vote is still valid, and this optimizer has neither followed nor forgone it."""
        return self._vote_is_valid and self._followed.get(follower, 0) < self._votes

    def follow(self, follower: int) -> bool:
        """Mark the last vote as followed, and return whether ``may_follow`` allowed it."""
        may = self.may_follow(follower)
        self._followed[follower] = self._votes
        return may
