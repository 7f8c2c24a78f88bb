"""Checks the decisions of Lighthouses and group leaders against the promises about quorums and commits."""

from __future__ import annotations

import re

from lighthouse.common.messages import Down, Head, Process, Quorum, QuorumFormed
from lighthouse.core import interface
from lighthouse.core.interface import Record
from simulator.network import Network
from simulator.oracle.lineage import Key, Lineage, key_of
from simulator.oracle.views import GroupView, LighthouseView
from torchft_plus.core.manager.protocol.effects import Effect, Emit, Exit, SendPeers
from torchft_plus.core.manager.protocol.step_core import StepCore
from torchft_plus.pb import peer_pb2 as pb


class QuorumOracle:
    """Tracks the valid lineage and checks every process against it."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.world = network.world
        self._lighthouse: LighthouseView | None = None
        """The Lighthouse that wrote to the store last."""
        self.groups: list[GroupView] = []
        """All incarnations of all groups."""
        self.lineage = Lineage()
        """The current chain."""
        self._lineage_of: dict[int, Lineage] = {}
        """The chain in which each quorum commits. Older chains were abandoned after a total loss."""
        self.by_id: dict[int, Quorum] = {}
        self._bases: set[Key] = set()
        self.total_losses = 0
        self._highest_id = 0
        self._last_id = 0
        """Id of the stored quorum."""
        self.disk_lost = False
        """True if the store was lost and holds no quorum yet."""
        self._rewound = False
        """True if a lost store was refilled with an older quorum, because all members of newer ones are unreachable."""
        self._forgotten: set[int] = set()
        """Ids of the quorums lost with a store: those newer than the quorum from which training resumed."""
        self._owed: tuple[Quorum, int, LighthouseView] | None = None
        """A total loss to announce before its quorum is sent: the quorum, the number of lost steps, and the Lighthouse."""
        self._fenced_ids: dict[Process, int] = {}
        """The fenced id of each step core before its latest event."""
        self._yes: dict[tuple[int, int], set[Process]] = {}
        """The processes that voted yes, by (step, quorum id)."""

    # --- the Lighthouse ---------------------------------------------------------------------------------------------

    def stored(self, lighthouse: LighthouseView, record: Record, before: Quorum | None) -> None:
        """Check a written record: ids increase, and each id names one quorum. ``before`` is the previous quorum."""
        self._lighthouse = lighthouse
        quorum = record.q_last
        if quorum is None:
            if self._last_id and not self.disk_lost:
                self.world.fail("L1", f"quorum {self._last_id} is missing from the store")
            return
        if quorum.id in self.by_id:
            self._stored_again(lighthouse, quorum, before)
            return
        if quorum.id <= self._highest_id:
            self.world.fail("P2", f"quorum id {quorum.id} is not above {self._highest_id}")
        self._check_members(lighthouse, quorum)
        if before is None and self.disk_lost and self._highest_id:
            self._founded_again(lighthouse, quorum)
        else:
            self._check_base(lighthouse, quorum, before)
        self._highest_id = self._last_id = quorum.id
        self.by_id[quorum.id] = quorum
        self._bases.add(key_of(quorum.base))
        self._lineage_of[quorum.id] = self.lineage
        self._rewound = self.disk_lost = False

    def _stored_again(self, lighthouse: LighthouseView, quorum: Quorum, before: Quorum | None) -> None:
        """Check a known quorum that is stored with a new epoch, or restored from members' reports after a store loss."""
        if self.by_id[quorum.id] != quorum:
            self.world.fail("P2", f"two quorums have the id {quorum.id}")
        if quorum.id < self._last_id:
            if before is not None or not self.disk_lost:
                self.world.fail("P2", f"the store goes back from quorum {self._last_id} to {quorum.id}")
            self._rewind(lighthouse, quorum)
        elif quorum.id > self._last_id:
            self.lineage = self._lineage_of[quorum.id]  # A member of a newer quorum returned in time (R2).
        self._last_id = quorum.id
        self.disk_lost = False

    def _check_members(self, lighthouse: LighthouseView, quorum: Quorum) -> None:
        """Check that replica ids are unique and that no member has been evicted."""
        names = [member.name for member in quorum.members]
        if len(set(names)) < len(names):
            self.world.fail("L7", f"quorum {quorum.id} has a duplicate replica id: {quorum.members}")
        for member in quorum.members:
            if (reason := lighthouse.core.gone_because(member.process)) is not None:
                self.world.fail(
                    "L7", f"quorum {quorum.id} has {member.process} as a member, although {reason}"
                )

    def _founded_again(self, lighthouse: LighthouseView, quorum: Quorum) -> None:
        """Start a second run, because the store was lost and no reachable member knows of a quorum.

        Groups that still train in the first run are stranded until they are notified. Their chain must not fork.
        """
        self.world.hit("a second run is founded")
        self._strand(lighthouse, 0)
        self._go_back(quorum.base)

    def _rewind(self, lighthouse: LighthouseView, quorum: Quorum) -> None:
        """Fall back to an older quorum, because the store was lost and no newer member is reachable (rule R2)."""
        self.world.hit("a lost store is filled with an older quorum")
        self._strand(lighthouse, quorum.id)
        heads = self._lineage_of[quorum.id].head_of_step
        self.lineage = Lineage({step: h for step, h in heads.items() if h.quorum_id <= quorum.id})
        self._lineage_of[quorum.id] = self.lineage  # Steps that it voted for now commit in this chain.
        self._forgotten.update(number for number in self.by_id if number > quorum.id)
        self.total_losses += 1
        self._rewound = True

    def _waits_for(self, lighthouse: LighthouseView, group: GroupView) -> bool:
        """Return True while a Lighthouse that lost its store must still wait for ``group`` to reconnect."""
        since_ms = self.world.now_ms - lighthouse.started_ms
        return (
            not lighthouse.replaced(group.process)
            and since_ms < self.world.settings.lighthouse.restart_grace_ms // 2
        )

    def _strand(self, lighthouse: LighthouseView, newest_id: int) -> None:
        """Mark the groups in quorums above ``newest_id`` as stranded. None of them may be connected."""
        for group in self.groups:
            core = group.core
            if not group.alive or core is None or core.ended is not None or core.adopted is None:
                continue
            if core.adopted.id > newest_id:
                if lighthouse.connected(group.process):
                    message = f"{group.process} is connected and in quorum {core.adopted.id}, but was ignored"
                    self.world.fail("R2", message)
                if newest_id and self._waits_for(lighthouse, group):
                    self.world.fail(
                        "R2", f"{group.process} is in quorum {core.adopted.id} but got no time to reconnect"
                    )
                group.stranded = True

    def _check_base(self, lighthouse: LighthouseView, quorum: Quorum, before: Quorum | None) -> None:
        base = quorum.base
        chain = self.lineage
        if chain.has(base) and base.step == chain.last_step:
            lost_steps = 0
            if quorum.reload:
                # Abandon the old chain although no step is lost yet: a replaced member may still commit a step in it.
                self.lineage = chain.until(base)
        elif chain.follows(base) and base.quorum_id == (before.id if before is not None else 0):
            lost_steps = 0
            self._check_roll_forward(quorum)
            chain.extend(base)
        elif quorum.reload or self._rewound:
            lost_steps = chain.last_step - base.step
            self._total_loss(lighthouse, base, before)
        else:
            tip = chain.head_of_step.get(chain.last_step)
            self.world.fail("P2", f"quorum {quorum.id} resumes from {base}, but the lineage is at {tip}")
        if quorum.reload and "the last run has ended" not in quorum.reason:
            self._owed = (quorum, lost_steps, lighthouse)

    def _check_roll_forward(self, quorum: Quorum) -> None:
        """Check that an uncommitted step becomes the base only if all remaining members voted for it (rule L4)."""
        base = quorum.base
        left = {
            member.process
            for member in quorum.members
            if self.by_id[base.quorum_id].rank_of(member.process) is not None
        }
        if not left or not left <= self._yes.get((base.step, base.quorum_id), set()):
            self.world.fail(
                "L4", f"quorum {quorum.id} rolls {base} forward without votes from all remaining members"
            )

    def _total_loss(self, lighthouse: LighthouseView, base: Head, before: Quorum | None) -> None:
        """Check that training falls back to ``base`` only if no member of the last quorum can return with a later head."""
        for group in self.groups:
            core = group.core
            if not group.alive or core is None or core.ended is not None:
                continue
            if (
                lighthouse.replaced(group.process)
                or lighthouse.released(group.process)
                or group.declared_dead
            ):
                # The Lighthouse cannot tell such a holder from a dead one and never admits it again, so a wait for it
                # would not end. ``_lost`` checks that no responsive holder is replaced, and the loss still has to be
                # announced.
                continue
            if self._rewound and core.adopted is None:
                continue  # It holds only a checkpoint from before the store loss, announced as lost (rule R2).
            member = before is not None and before.rank_of(group.process) is not None
            # A non-member holds at most a checkpoint, which counts only while the process is reachable.
            there = lighthouse.connected(group.process) and (
                member or lighthouse.counts(group.process) or self._is_healthy(group)
            )
            awaited = there or (member and not self._past_outage_limit(group))
            if awaited and core.in_sync and core.head.order > base.order:
                self.world.fail(
                    "P2", f"total loss to {base}, but {group.process} is alive and holds {core.head}"
                )
        self._go_back(base)

    def _go_back(self, base: Head) -> None:
        if self.world.settings.only_pauses:
            self.world.fail("P14", f"training goes back to {base}, although processes have only paused")
        self.world.hit("a total loss")
        self.total_losses += 1
        chain = self._lineage_of.get(base.quorum_id, Lineage({0: base})) if base.step else Lineage({0: base})
        if not chain.has(base):
            self.world.fail("P2", f"training resumes from {base}, which was never committed")
        self.lineage = chain.until(base)

    def _announced(self, lighthouse: LighthouseView, text: str, lost_quorum_id: int | None) -> None:
        """Check that a total loss is announced only when one has occurred, and that its size is not overstated."""
        if not text.startswith("total loss"):
            return
        if text.startswith("total loss: no group has any state"):
            for group in self.groups:
                core = group.core
                if group.alive and core is not None and core.in_sync and lighthouse.counts(group.process):
                    self.world.fail("L5", f"{group.process} holds {core.head}, but: {text}")
        elif self._owed is not None:
            lost_steps = self._owed[1]
            said = re.search(r"(\d+) steps are lost", text)
            if said is None or int(said[1]) > max(0, lost_steps):
                self.world.fail("L5", f"{lost_steps} steps are lost, but: {text}")
            self._owed = None
        elif lost_quorum_id not in self._forgotten:
            self.world.fail("L5", f"nothing is lost, but: {text}")

    def _past_outage_limit(self, group: GroupView) -> bool:
        """Return True if, by its own clock, the group is past the outage limit and can no longer commit (rule M8)."""
        silent_ms = group.leader.now_ms - ((group.core and group.core.last_heard_ms) or 0)
        return silent_ms > self.world.settings.timeouts.outage_limit_ms

    def _outside(self, group: GroupView) -> bool:
        """Return True if the group may commit in an abandoned chain.

        Steps do not involve the Lighthouse (P7), so an evicted group keeps running until a message reaches it or its
        outage limit expires. This requires an event outside the protocol: a duplicate replica id (L7), a false exit
        report, or a lost store. The group's commits still need every vote, and no quorum may build on them.
        """
        replaced = self._lighthouse is not None and self._lighthouse.replaced(group.process)
        return group.stranded or group.declared_dead or replaced

    def lighthouse_does(
        self, lighthouse: LighthouseView, effect: interface.Effect, record: Record | None
    ) -> None:
        """Check a Lighthouse effect before it is executed. ``record`` is the record currently on disk."""
        if isinstance(effect, interface.Send):
            self._sent(lighthouse, effect.process, effect.message, record)
        elif isinstance(effect, interface.Emit):
            self.world.trace("lighthouse", "{}", effect.text)
            fields = effect.fields
            if effect.kind == "announce":
                self._announced(lighthouse, fields["text"], fields.get("lost_quorum_id"))
            elif effect.kind == "lost":
                self._lost(Process(fields["replica_id"], fields["incarnation"]), fields["reason"])

    def _sent(
        self, lighthouse: LighthouseView, process: Process, message: Down, record: Record | None
    ) -> None:
        """Check that a quorum is sent only to its members, and only after it is stored."""
        if isinstance(message, QuorumFormed):
            quorum = message.quorum
            if quorum.rank_of(process) is None:
                self.world.fail("L4", f"quorum {quorum.id} is sent to {process}, which is not a member")
            if record is None or record.q_last != quorum:
                self.world.fail("L1", f"quorum {quorum.id} was sent before it was stored")
            # If a Lighthouse died between the write and the announcement, the quorum's reason reports the loss.
            announced = self._owed is None or (
                lighthouse is not self._owed[2] and "steps are lost" in quorum.reason
            )
            if self._owed is not None and self._owed[0] == quorum and not announced:
                self.world.fail(
                    "P2", f"quorum {quorum.id} discards {self._owed[1]} steps without an announcement"
                )

    def _lost(self, process: Process, reason: str) -> None:
        """Check that a responsive process is not evicted as silent or replaced."""
        rule = "L7" if "replaced by" in reason else "L6" if "silent for more than" in reason else ""
        for group in self.groups:
            trains = group.core is not None and group.core.adopted is not None
            if rule and group.process == process and trains and self._is_healthy(group):
                self.world.fail(rule, f"{process} is responsive but was evicted: {reason}")

    def _is_healthy(self, group: GroupView) -> bool:
        """Return True if the group has been reachable and fast for long enough to answer a ping."""
        settings = self.world.settings
        network = self._network
        life = group.leader
        limit_ms = settings.timeouts.heartbeat_timeout_ms
        slow_ms = settings.pace.slow_message_ms if settings.pace.slow_message_chance else 0
        answer_ms = 2 * max(slow_ms, settings.pace.delay_ms[1]) + settings.pace.settle_ms[1]
        since_ms = max(life.woken_ms, network.healed_ms, group.started_ms)
        return (
            life.alive
            and not life.paused
            and network.is_whole
            and not any(end.dead for end in life.ends)
            and answer_ms * (1 + settings.pace.clock_drift) < limit_ms
            and self.world.now_ms - since_ms > 2 * limit_ms
        )

    # --- step cores ---------------------------------------------------------------------------------------------------

    def leader_decided(self, group: GroupView, core: StepCore, effects: list[Effect]) -> None:
        """Check the effects that a step core produced for one event."""
        before = self._fenced_ids.get(group.process, 0)
        if core.fenced_id < before:
            self.world.fail("M4", f"the fenced id of {group.process} fell from {before} to {core.fenced_id}")
        self._fenced_ids[group.process] = core.fenced_id
        for effect in effects:
            if isinstance(effect, SendPeers):
                self._sends_peers(group, core, effect.frame, before)
            elif isinstance(effect, Emit) and effect.kind == "commit":
                self._committed(group, Head(effect.fields["step"], effect.fields["quorum_id"]))
            elif isinstance(effect, Emit) and effect.kind == "quorum":
                group.stranded = False
            elif isinstance(effect, Exit) and not group.hung:
                self.world.fail(
                    "M9", f"{group.process} exits because of a hang, but none of its ranks is hung"
                )

    def _sends_peers(self, group: GroupView, core: StepCore, frame: pb.PeerFrame, fenced_id: int) -> None:
        """Check that a leader posts nothing in a fenced quorum, and records each yes vote before sending it."""
        body = frame.WhichOneof("body")
        quorum_id = frame.vote.quorum_id if body == "vote" else frame.block.quorum_id
        if body in ("vote", "block") and quorum_id <= fenced_id:
            self.world.fail(
                "M4", f"{group.process} posts a {body} of quorum {quorum_id} after fencing {fenced_id}"
            )
        if body == "vote":
            step = (frame.vote.step, quorum_id)
            self._yes.setdefault(step, set()).add(group.process)
            known = core.head.step >= frame.vote.step
            if not known and (core.voted is None or (core.voted.step, core.voted.quorum_id) != step):
                self.world.fail("M2", f"{group.process} votes yes for {step} but has recorded {core.voted}")

    def _committed(self, group: GroupView, head: Head) -> None:
        """Check that a commit is unique in its chain, in order, and backed by all votes or by a quorum's base."""
        quorum = self.by_id.get(head.quorum_id)
        if quorum is None:
            self.world.fail("P2", f"{group.process} commits {head} under a quorum that was never stored")
        missing = {m.process for m in quorum.members} - self._yes.get((head.step, quorum.id), set())
        if missing and key_of(head) not in self._bases:
            names = sorted(str(process) for process in missing)
            self.world.fail("M3", f"{group.process} commits {head} without votes from {names}")
        chain = self._lineage_of[quorum.id]
        if chain.has(head):
            return  # Others committed it already, possibly before a total loss that this group learns of late.
        last_step = chain.last_step
        if not chain.follows(head):
            here = chain.head_of_step.get(head.step)
            self.world.fail(
                "P2", f"{group.process} commits {head}, but the lineage has {here} and is at step {last_step}"
            )
        if chain is not self.lineage and not self._outside(group):
            self.world.fail(
                "P2", f"{group.process} commits {head} in a lineage that was abandoned at step {last_step}"
            )
        chain.extend(head)
