"""A group's quorum membership: adopting a quorum, fencing it, and ending (rules M4, M5, M32, M34). Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Cause
from lighthouse.common.messages import Fault, Head, Position, Process, Quorum, QuorumRequest
from lighthouse.common.reservations import Code
from lighthouse.common.wire import MAX_TEXT_CHARS
from torchft_plus.core.manager.protocol import transport_choice
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import Outbox, SendPeers, SendToLighthouse, TellEach, fatal
from torchft_plus.core.manager.protocol.group_info import GroupInfo
from torchft_plus.core.manager.protocol.group_liveness import GroupLiveness, Intent
from torchft_plus.core.manager.protocol.microbatches import assign, waiting
from torchft_plus.core.manager.protocol.replica import Replica, Sync, TransportKind
from torchft_plus.core.manager.protocol.succession import Succession
from torchft_plus.core.manager.protocol.topology import Topology
from torchft_plus.core.sentinel.divergence_monitor import DivergenceMonitor
from torchft_plus.pb import peer_pb2 as pb


class QuorumStatus(Enum):
    """A group's status in its last quorum."""

    FENCED = auto()
    """The group has no quorum under which it may act."""
    TOO_FEW = auto()
    """The quorum is smaller than ``min_replica_size``, or than a batch that waits for all groups, so the group takes no steps."""
    CONFIGURING = auto()
    """The mesh or a rank's communicator is still being built."""
    READY = auto()
    """All ranks have their communicators."""
    ENDED = auto()
    """This process has left the run or has failed, and adopts no further quorum."""


_IN_FORCE = (QuorumStatus.READY, QuorumStatus.CONFIGURING, QuorumStatus.TOO_FEW)
_NO_QUORUM = Quorum(0, (), Head())


def _agreed_preparation(hellos: Mapping[int, pb.PeerHello]) -> int:
    """Return the id of the communicators that all members have built ahead, or 0 (rule M24)."""
    ids = {hello.prepared_id for hello in hellos.values()}
    return ids.pop() if len(ids) == 1 else 0


class Membership:
    """The last adopted quorum, and the promise not to act under older ones."""

    def __init__(
        self,
        group: GroupInfo,
        replica: Replica,
        liveness: GroupLiveness,
        watch: DivergenceMonitor,
        out: Outbox,
    ) -> None:
        self.group = group
        self.batch = group.batch
        """The batch policy in force. Only ``wait_for_all`` changes it."""
        self.quorum_status = QuorumStatus.FENCED
        self.fenced_id = 0
        """The group acts under no quorum with this id or a lower one (rule M4).

        Only ``fence`` changes it, and it never falls. While a quorum is in force, that quorum's id is higher.
        """
        self.first_configured_id = 0
        """The first quorum that the ranks were told of. An earlier one may have ended before its mesh connected."""
        self.has_built = False
        """True once this group has built communicators with another one, so that builds can fit their limit."""
        self.requested = False
        """A quorum request is outstanding: set by ``request``, and cleared by ``adopt``."""
        self.end_reason: str | None = None
        """Set by ``end``, together with the status ENDED."""
        self.rank_offers: dict[int, pb.CarrierOffer] = {}
        """By group rank. A rank that takes part only in downloads has none."""
        self._halt: pb.Halt | None = None
        """Why the run ends with this group. Its fence tells the other members."""
        self._replica = replica
        self._liveness = liveness
        self._watch = watch
        self._out = out
        self._set_quorum(_NO_QUORUM, -1)

    def _set_quorum(self, quorum: Quorum, rank: int) -> None:
        """Reset everything that belongs to one quorum."""
        self.quorum = quorum
        """The last adopted quorum, which stays here after a fence. Before the first, it has id 0 and no members."""
        self.rank = rank
        self.topology = Topology(len(quorum.members), rank, self.group.tree)
        self.names = [member.name for member in quorum.members]
        self.succession = Succession(quorum, rank)
        self.hellos: Mapping[int, pb.PeerHello] = {}
        """By replica rank, including ours. Empty until the mesh is connected and all layouts have matched."""
        self.receivers: Sequence[int] = ()
        """The replica ranks that get the state over this quorum's communicator."""
        self.missed_steps = [0] * len(quorum.members)
        """By replica rank, how many steps each member had missed when it sent its hello."""
        self.unconfigured = set(range(self.group.group_world_size))
        """Group ranks that have not built their communicator yet."""
        self.configuring_since_ms: int | None = None
        """When the mesh began to connect; None before that, and once all ranks have their communicators."""
        self.is_revoked = False
        """The Lighthouse has asked to end the quorum at its next boundary."""
        self.gone: set[int] = set()
        """Replica ranks that have fenced or died: the quorum ends with the current step at the latest."""

    @property
    def was_left_out(self) -> bool:
        """True if a later quorum has formed without this group. That takes another holder of the state (rule L4)."""
        return self.fenced_id > self.quorum.id

    def in_force(self) -> bool:
        """True if there is a quorum under which this member may act."""
        return self.quorum_status in _IN_FORCE

    def acts_under(self, quorum_id: int) -> bool:
        """True if that quorum is the one in force."""
        return self.quorum_status in _IN_FORCE and self.quorum.id == quorum_id

    def position(self) -> Position:
        """Return the position to report in a hello or quorum request."""
        replica = self._replica
        progress = self._liveness.progress(self.in_force())
        return Position(
            self.fenced_id, replica.head, replica.voted, replica.in_sync, replica.disk_head, progress
        )

    def starts_together(self, head: Head) -> bool:
        """Return whether the step after ``head`` waits for the joiners, which compute their own micro-batches in it.

        Groups with different seeds take the state of the first, as DDP's ranks do. Nothing has failed, so no group
        should stand in for another (rule M13).
        """
        return head.step == 0 and self.batch.shards > 0

    def wait_for_all(self) -> None:
        """Turn a constant batch into one that waits, for good, because the run's loop is flat (rule M13)."""
        if self.batch.shards and not self.batch.wait:
            self.batch = waiting(self.batch)
            self._replica.proves = False

    def send(self, frame: pb.PeerFrame) -> None:
        """Send a frame to all other leaders of the quorum."""
        self._out.add(SendPeers(self.quorum.id, frame))

    # --- from a request to a working quorum ---

    def request(self) -> None:
        """Ask for a quorum. A request states the position, so it may be repeated."""
        self.requested = True
        self._out.add(SendToLighthouse(self.quorum_request()))

    def quorum_request(self) -> QuorumRequest:
        """Return the request for the present position."""
        has_begun_to_wait = self.batch.wait and not self.group.batch.wait
        least_groups = self.batch.shards if has_begun_to_wait else 0
        return QuorumRequest(self.position(), self._liveness.leaving, least_groups)

    def update_request(self) -> None:
        """Resend an outstanding quorum request, after the position has changed."""
        if self.requested:
            self.request()

    def adopt(self, quorum: Quorum, rank: int) -> None:
        """Act under ``quorum`` from now on, as replica ``rank``."""
        self._set_quorum(quorum, rank)
        enough = quorum.groups >= self.group.least_groups
        self.quorum_status = QuorumStatus.CONFIGURING if enough else QuorumStatus.TOO_FEW
        self.requested = False
        self._watch.new_quorum()
        # This is a quorum without the predecessor, so this process has replaced it (rule M26).
        if self.group.predecessor and not self.succession.is_successor:
            self._out.tell(pb.Command(take_over=pb.TakeOverCommand()))
        self._out.note(f"adopted quorum {quorum.id} of {len(quorum.members)} as rank {rank}: {quorum.reason}")
        self._out.emit(
            "quorum",
            quorum_id=quorum.id,
            replica_rank=rank,
            members=self.names,
            base_step=quorum.base.step,
            in_sync=self._replica.in_sync,
            reason=quorum.reason,
            reload=quorum.reload,
            accepted=sorted(self.group.accepted),
        )

    def configure(
        self, hellos: Mapping[int, pb.PeerHello], layout_digest: str, scale_exponent: int, build_ms: int
    ) -> None:
        """Check that all members have the same model, and then ask the ranks to build their communicators.

        Called once the mesh is connected.
        """
        for rank, hello in sorted(hellos.items()):
            if hello.layout_digest != layout_digest:
                self._refuse_layout(rank, hello)
                return
        if any(hello.waits for hello in hellos.values()):
            self.wait_for_all()
        # ``adopt`` cannot decide this: a returning group learns only from the hellos that the batch has come to wait.
        if self.lacks_groups():
            self.quorum_status = QuorumStatus.TOO_FEW
            self.configuring_since_ms = None
            if self.is_revoked:
                self.fence("revoked, and too small to reach a boundary")
            return
        self.hellos = hellos
        self.missed_steps = [hello.missed_steps for _, hello in sorted(hellos.items())]
        # All members must choose the same transports, so these follow from the hellos and not from this group's own flag.
        is_exact = any(hello.exact_recovery for hello in hellos.values())
        # With ``wait``, no step can be committed without the joiner's micro-batch, so there would be nothing to record.
        self._replica.exact_recovery |= is_exact or self.batch.wait
        self.receivers = [
            rank
            for rank, hello in sorted(hellos.items())
            if hello.carrier.receives and self._choose(hello.carrier, is_exact).uses_communicator
        ]
        configure = self._configure_command(scale_exponent, build_ms)
        self.first_configured_id = self.first_configured_id or self.quorum.id
        self._out.tell(pb.Command(configure=configure))
        if self._replica.base is not None:
            self.name_donors(self._replica.base, self._choose(hellos[self.rank].carrier, is_exact))

    def lacks_groups(self) -> bool:
        """Return True if the batch waits for a group that is not in the quorum."""
        return self.batch.wait and self.quorum.groups < self.batch.shards

    def _configure_command(self, scale_exponent: int, build_ms: int) -> pb.ConfigureCommand:
        """Describe the adopted quorum for the ranks."""
        quorum = self.quorum
        hellos = self.hellos
        holders = self._holders()
        computing = range(len(quorum.members)) if self.starts_together(quorum.base) else holders
        # A successor gets its micro-batches from its predecessor (rule M26).
        working = [rank for rank in computing if rank not in self.succession.successors]
        return pb.ConfigureCommand(
            quorum_id=quorum.id,
            replica_rank=self.rank,
            replica_world_size=len(quorum.members),
            members=self.names,
            contributors=len(holders),
            base=from_head(quorum.base),
            scale_exponent=scale_exponent,
            shards=assign(self.batch, dict.fromkeys(working, ())).get(self.rank),
            successor=self.succession.is_successor,
            prepared_id=_agreed_preparation(hellos),
            build_ms=build_ms,
            histories_differ=len(set(self.missed_steps)) > 1,
            receivers=self.receivers if self.rank in self._senders() else (),
            receives=self.rank in self.receivers,
            could_receive=self._could_receive(),
            waits=self.batch.wait,
        )

    def _refuse_layout(self, rank: int, hello: pb.PeerHello) -> None:
        """Handle a layout mismatch. A joiner ends rather than a holder; between equals, the higher rank ends."""
        reason = (
            f"the model, optimizer flags or buckets of {hello.replica_id} ({hello.layout_digest}) differ from this group's: "
            "start every replica group from the same configuration"
        )
        staying = min(rank, self.rank, key=lambda index: (not self.quorum.members[index].contributor, index))
        if staying == self.rank:
            self.fail(reason, rank)
        else:
            self.end_fatally(reason)

    def rank_configured(self, rank: int, report: pb.RankConfigured) -> None:
        """Handle a rank's report that its communicator is built, could not be built, or has since failed."""
        if report.failure:
            what = "could not build" if rank in self.unconfigured else "has lost"
            self.fail(
                f"rank {rank} {what} its communicator: {report.failure}",
                report.peer_rank,
                in_communicator=True,
            )
            return
        self.unconfigured.discard(rank)
        if not self.unconfigured:
            self.quorum_status = QuorumStatus.READY
            self.configuring_since_ms = None
            self.has_built |= len(self.names) > 1

    # --- fences and the end ---

    def fail(
        self,
        reason: str,
        peer_rank: int | None = None,
        in_communicator: bool = False,
        may_be_slow: bool = False,
    ) -> None:
        """Report a failure of the quorum as a ``Fault``, and fence. It blames ``peer_rank`` if that is a member's rank."""
        peer = None
        if peer_rank is not None and 0 <= peer_rank < len(self.names):
            peer = self.names[peer_rank]
        self._out.emit("fault", quorum_id=self.quorum.id, peer=peer, reason=reason)
        self._out.add(SendToLighthouse(Fault(self.quorum.id, peer, reason, in_communicator, may_be_slow)))
        self.fence(reason)

    def fence(self, reason: str, quorum_id: int | None = None) -> None:
        """Promise never to act at or below ``quorum_id`` (by default the adopted one), and request the next (rule M4)."""
        self.fenced_id = quorum_id or self.quorum.id
        self._out.note(f"fenced at {self.fenced_id}: {reason}")
        if self.quorum.id <= self.fenced_id:
            self.stop_acting(reason)
        self.request()

    def stop_acting(self, reason: str) -> None:
        """If a quorum is in force, send a fence to its other leaders and abort its communicators."""
        if self.in_force():
            self.quorum_status = QuorumStatus.FENCED
            fenced = self._watch.fenced(self.quorum.id)
            fenced.exact_recovery = self._replica.exact_recovery
            if self._halt is not None:
                fenced.halt.CopyFrom(self._halt)
            self.send(pb.PeerFrame(fenced=fenced))
            self._out.tell(pb.Command(abort=pb.AbortCommand(quorum_id=self.quorum.id, reason=reason)))

    def end(self, reason: str) -> None:
        """End this process's membership permanently. The caller must notify the ranks."""
        self._out.note(f"ended: {reason}")
        self.stop_acting(reason)
        self.quorum_status = QuorumStatus.ENDED
        self.end_reason = reason

    def end_fatally(self, reason: str, status: int = 0) -> None:
        """End the group with the exit ``status`` or, if that is 0, with an exception in every rank."""
        self.end(reason)
        self._out.emit("fatal", reason=reason, status=status)
        self._out.tell(fatal(reason, status))

    def end_to_reload(self) -> None:
        """End a group that has skipped the checkpoint, which is needed after all. Its restart loads it (rule L5)."""
        reason = "no other group holds the state any more, so this group restarts to load the checkpoint"
        self.end(reason)
        self._out.emit("fatal", reason=reason, status=exit_status.TRY_AGAIN, cause=Cause.TOTAL_LOSS)
        self._out.tell(fatal(reason, exit_status.TRY_AGAIN))

    def leave(self, reason: str) -> None:
        """Leave the run gracefully."""
        self.end(reason)
        self._out.emit("left", reason=reason)
        self._out.tell(self.left_command())

    def halt(self, halt: pb.Halt) -> None:
        """Leave a run that a difference from the stock job has halted, and have the ranks save its last commit (rule M34).

        Call only if all members have the same head, as they do once all blocks of a round have arrived at any of them.
        """
        self._halt = halt
        self._out.emit("gave_up", reason=halt.reason, code=halt.code)
        trained = halt.code if halt.is_trained else ""
        save = pb.SaveCommand(failure=halt.reason, status=exit_status.REFUSED, trained=trained)
        self._out.tell(pb.Command(save=save))
        self.leave("the run stops before it trains a difference from the stock job")

    def stay_out(self, reason: str) -> None:
        """End this group for good, because a complete round shows that it differs. The others halt if they need it."""
        if self.is_needed():
            text = f'with batch = "wait" the run needs {self.names[self.rank]}, which stays out: {reason}'
            self._halt = pb.Halt(code=Code.STATE_NOT_RESTORED, reason=text[:MAX_TEXT_CHARS])
        self.end_fatally(reason, exit_status.NOT_REPRODUCIBLE)

    def is_needed(self) -> bool:
        """Return True if the run can take no step without this process. After a failed update, the old version returns."""
        is_newer = self.succession.is_successor or self.group.canary
        return self.batch.wait and not is_newer

    def has_older_holder(self) -> bool:
        """Return True if a member of the quorum holds the state, and has missed fewer of the run's steps than this one."""
        return any(self.missed_steps[rank] < self._replica.missed_steps for rank in self._holders())

    def left_command(self, succeeded: bool = False) -> pb.Command:
        """Return the command that tells the ranks that the group has left, and whether its successor has taken over."""
        liveness = self._liveness
        asked = liveness.intent is not Intent.FINISHED
        # Each of these shows that another group continues, so this one need not save (rule M10).
        relieved = succeeded or liveness.relieved or liveness.others_stay or self.was_left_out
        return pb.Command(left=pb.LeftCommand(asked=asked, succeeded=succeeded, relieved=relieved))

    # --- the transport of a joiner's state (rule M32) ---

    @property
    def can_carry(self) -> bool:
        """True if all ranks of this group can send and receive the state over the communicator."""
        return len(self.rank_offers) == self.group.group_world_size

    def transport_offer(self) -> pb.CarrierOffer | None:
        """Return the offer for the hello of the adopted quorum."""
        # A verdict may have arrived after the group had asked for this quorum as a holder.
        is_wrongly_a_holder = self.rank in self._holders() and not self._replica.in_sync
        if not self.can_carry or is_wrongly_a_holder:
            return None
        return self._offer(is_new_fetch=self._replica.transport is TransportKind.OPEN)

    def wants_new_communicator(self) -> bool:
        """Return True if this joiner has to start over, and would get the state over the next quorum's communicator."""
        if self._replica.sync is not Sync.NEEDS_BASE or not self.can_carry:
            return False
        return self._choose(self._offer(is_new_fetch=True), self._replica.exact_recovery).uses_communicator

    def name_donors(self, base: Head, choice: transport_choice.TransportChoice) -> None:
        """Send each rank the addresses at which the donors' matching ranks serve ``base``, and the transport."""
        senders = self._senders() if choice.uses_communicator else ()
        if senders:
            self._replica.tried_with = self._processes()
            self._replica.transport = TransportKind.COMMUNICATOR
        else:
            self._replica.transport = TransportKind.SETTLED
        donors = [self.hellos[rank].state_addresses for rank in senders or self._donors()]
        each = (
            pb.DonorsCommand(
                head=from_head(base),
                addresses=[addresses[rank] for addresses in donors if rank < len(addresses)],
                siblings=self.group.siblings_of(rank),
                senders=senders,
                quorum_id=self.quorum.id,
                why=choice.why if self.can_carry else "",
            )
            for rank in range(self.group.group_world_size)
        )
        self._out.add(TellEach(tuple(pb.Command(donors=rank_donors) for rank_donors in each)))

    def _offer(self, is_new_fetch: bool) -> pb.CarrierOffer:
        """Combine the ranks' offers into the group's."""
        offer = transport_choice.group_offer(self.rank_offers.values())
        if self._replica.was_rejected and not (offer.obstacle or self.group.windowed):
            offer.obstacle = "this group's last replay has failed its check"
        offer.receives = is_new_fetch and self._may_try_communicator()
        return offer

    def _choose(self, joiner: pb.CarrierOffer, is_exact: bool) -> transport_choice.TransportChoice:
        """Choose the transport for the joiner with this offer. All members get the same result."""
        common_obstacle = ""
        if self.batch.wait:
            common_obstacle = 'batch is "wait"'
        elif self.starts_together(self.quorum.base) and not self._replica.head.step:
            common_obstacle = "all groups take the first step together"
        elif is_exact and not self.group.windowed:
            common_obstacle = "a replay has failed in this run"
        return transport_choice.choose(
            joiner, [self.hellos[rank] for rank in self._donors()], common_obstacle
        )

    def _may_try_communicator(self) -> bool:
        """Return False if a transfer has failed among the same members, because then no death explains the failure."""
        return self._replica.tried_with != self._processes()

    def _could_receive(self) -> bool:
        """Return True if this quorum's communicator could bring the state to this group."""
        donors_can = all(self.hellos[rank].HasField("carrier") for rank in self._senders())
        return self.can_carry and donors_can and self._may_try_communicator()

    def _processes(self) -> frozenset[Process]:
        return frozenset(member.process for member in self.quorum.members)

    def _holders(self) -> list[int]:
        return [rank for rank, member in enumerate(self.quorum.members) if member.contributor]

    def _donors(self) -> Sequence[int]:
        return transport_choice.donors_among(self._holders(), self.hellos)

    def _senders(self) -> Sequence[int]:
        return self._donors()[: transport_choice.MAX_SENDERS]
