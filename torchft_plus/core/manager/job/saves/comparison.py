"""Compares the state with that of the other groups before it is saved (rule E10).

Every group that is asked for a save digests its whole state, and reports that to the barrier service. Only the group that is
about to write waits, until another one confirms its digest or none is left that could.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass

from lighthouse.common.deadlines import SLOWEST_GROUP
from lighthouse.common.messages import Head
from lighthouse.core.save_comparison import Agreement, SaveDigests
from torchft_plus.core.manager.control.leader import LeaderControlThread
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.model.digest import combine

logger = logging.getLogger(__name__)

OTHER_DIGESTS_S = 15.0
"""The wait for another group's digest before a save, beyond three times the duration of one's own."""
_OBJECTIONS = {
    Agreement.OUTVOTED: "this group's state differs from the majority's",
    Agreement.DISPUTED: "the groups' states differ, and there is no majority",
}


@dataclass(slots=True)
class Comparison:
    """This group's part in the comparison for one save."""

    key: str
    """Identifies the save at the barrier service."""
    local: bool
    """Only rank 0 takes part, so only its state is compared."""
    digest_s: float
    """How long this group has taken for its digests."""
    agreement: Agreement | None = None
    """The result, once this group has had its turn to write."""


class SaveGate:
    """One rank's comparisons. Unless a save is ``local``, all ranks of a group make the same calls."""

    def __init__(
        self,
        runtime: Runtime,
        status: RankStatus,
        role: WriterRole,
        group: ReplicaGroup,
        barriers: Barriers,
        events: JobEvents,
    ) -> None:
        self._runtime = runtime
        self._settings = runtime.settings
        self._status = status
        self._role = role
        self._group = group
        self._barriers = barriers
        self._events = events
        self._objections: dict[str, Head] = {}
        """On rank 0, by the key of a declined save, the head whose whole state the next vote compares.

        An entry that outlasts that vote shows a difference that the script makes around its saves. A recovery removes
        all entries, and an equal state at a save with the same key removes that one.
        """
        self._reported_at: int | None = None
        """The step for which ``report_if_outvoted`` has logged a divergence."""

    def offer(self, key: str, local: bool, misuse: str) -> Comparison | None:
        """Report this group's digests for a save. Return None if there is nobody to compare with.

        Raises:
            ManagerError: with the advice ``misuse``, if another rank does not make the call.
        """
        role = self._role
        has_peers = role.committed and role.holds_state and len(set(role.members)) > 1
        is_reporting = self._status.finished or not self._status.has_left
        is_excused = local and self._settings.group_rank != 0
        if not (has_peers and is_reporting) or is_excused or self._settings.digest_every == 0:
            return None
        if misuse and not local:  # A save function may need all ranks.
            self._group.check_all_ranks(misuse)
        began_s = time.monotonic()
        own = self._runtime.sentinel.digests_for_save(self._status.head)
        ranks = [own] if local else self._group.exchange(own)
        if None in ranks:
            return None
        layouts, steady, whole = zip(*(digests for digests in ranks if digests is not None), strict=True)
        comparison = Comparison(key, local, time.monotonic() - began_s)
        # Groups that leave within a step, or run a window, are at different points of it.
        is_within_step = self._status.windowed or (self._status.is_in_step and role.is_leaving)
        digests = SaveDigests(combine(layouts), combine(steady), 0 if is_within_step else combine(whole))
        self._barriers.offer_digests(key, digests)
        return comparison

    def objection(self, comparison: Comparison, no_step_follows: bool) -> str:
        """Wait for the comparison. Return why this group must not write, or an empty string."""

        def decide() -> tuple[Agreement, str]:
            agreement = comparison.agreement or self._await_agreement(comparison)
            return agreement, self._judge(comparison.key, agreement, no_step_follows)

        agreement, objection = decide() if comparison.local else self._group.from_leader(decide)
        comparison.agreement = Agreement(agreement)
        return objection

    def report_if_outvoted(self, comparison: Comparison) -> None:
        """After a final save, log a divergence that no vote will find. The majority has written, so the output is right."""
        step = self._status.head.step
        if self._settings.group_rank != 0 or self._reported_at == step:
            return
        agreement = comparison.agreement or self._barriers.agreement(comparison.key, 0.0)[0]
        if agreement is not Agreement.OUTVOTED:
            return
        self._reported_at = step
        name = self._settings.replica_id
        reason = f"at step {step} {name} differs from the majority, whose state is saved instead"
        logger.warning("%s", reason)
        self._events.emit(
            "divergence",
            step=step,
            outcome="heal",
            condemned=[name],
            items=[],
            equal_until=None,
            reason=reason,
        )

    def step_finished(self) -> None:
        """Forget the objections that a repair of any group may have settled, so that the next difference is a new one."""
        head = self._role.head
        if head is None or not self._role.holds_state:
            self._objections.clear()
            return
        for key, compared in list(self._objections.items()):
            has_passed_vote = compared.step + 1 < head.step
            # A repair takes a new quorum.
            if not has_passed_vote and head.quorum_id != compared.quorum_id:
                del self._objections[key]

    def _await_agreement(self, comparison: Comparison) -> Agreement:
        grace_s = deadlines.OTHER_LEAVERS_S if self._role.is_leaving else OTHER_DIGESTS_S
        patience_s = grace_s + (SLOWEST_GROUP - 1) * comparison.digest_s
        if self._others_lack_state():
            patience_s = 0.0
        agreement, missing = self._barriers.agreement(comparison.key, patience_s, self._others_have_gone_on)
        if agreement is Agreement.ALONE and missing and patience_s:
            logger.warning(
                "step %d: a state is saved without a comparison, because %s did not ask for this save in time."
                " Make the same calls in every group, not only in the writer",
                self._status.head.step,
                ", ".join(missing[:8]),
            )
        return agreement

    def _others_lack_state(self) -> bool:
        """Return whether the last commit had joiners, and no other contributor. The barrier service cannot tell."""
        last = self._status.last_outcome
        has_other_contributor = last is not None and last.contributors > int(last.contributed)
        return self._runtime.loop.core.check_may_come and not has_other_contributor

    def _others_have_gone_on(self) -> bool:
        """Return whether another group has computed the next step, so that it will not ask for this save."""
        leader = self._runtime.control_thread
        return isinstance(leader, LeaderControlThread) and leader.core is not None and leader.core.is_awaited

    def _judge(self, key: str, agreement: Agreement, no_step_follows: bool) -> str:
        """Return the objection to a save, on rank 0."""
        step = self._status.head.step
        if agreement not in _OBJECTIONS:
            if agreement is not Agreement.ALONE:
                self._objections.pop(key, None)
            return ""
        if no_step_follows:
            # A state that may be wrong is better than none. The run's verdict says that the replicas differ.
            may_write = agreement is Agreement.DISPUTED
        else:
            # A divergence is settled in the next step. One that has passed that vote exists only around the script's saves.
            has_passed_vote = any(compared.step < step for compared in self._objections.values())
            may_write = has_passed_vote or (agreement is Agreement.DISPUTED and self._run_would_continue())
        if may_write:
            logger.warning("step %d: a save is written although %s", step, _OBJECTIONS[agreement])
            return ""
        # Within a step, the digests for its vote have already been taken.
        compared_step = step + 1 if self._status.is_in_step else step
        self._objections.setdefault(key, Head(compared_step, self._status.head.quorum_id))
        return _OBJECTIONS[agreement]

    def _run_would_continue(self) -> bool:
        """Return whether the run trains on with this group's state if there is no majority (rule P11)."""
        is_senior = (
            self._runtime.loop.core.compares_moves and self._role.members[0] == self._settings.replica_id
        )
        return is_senior or self._settings.on_divergence == "warn"
