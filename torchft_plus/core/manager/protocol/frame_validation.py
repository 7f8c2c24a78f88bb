"""Validates frames from other leaders and from ranks before the relay or the core sees them (P9). Pure.

A valid frame cannot make a core raise, and carries data only for the members reached through its connection. The
content cannot be checked for truth: a holder of the run's token is also trusted with its gradients.
"""

from __future__ import annotations

from lighthouse.common.wire import MAX_NAME_CHARS, MAX_TEXT_CHARS, DecodeError
from lighthouse.common.wire import WireError as WireError
from torchft_plus.core.manager.protocol.topology import Topology
from torchft_plus.core.sentinel.slices import MAX_SLICES
from torchft_plus.pb import peer_pb2 as pb

MAX_WEIGHT = 1e300
"""Keeps the sum of weights finite even in the largest quorum."""
MAX_REPOSTS = 1_000_000_000
MAX_PROGRESS = 2**42
"""Keeps the sum of the ranks' counters within what the Lighthouse accepts."""

_IN_MESH = frozenset({"block", "vote", "fenced", "waiting", "rendezvous", "moving"})
_IN_TREE = frozenset({"tally", "progress", "hellos", "fenced", "waiting", "rendezvous", "moving"})
# The fields that ``tally`` puts into these two parts of a cohort.
_IN_TOTAL = frozenset({"weight", "heaviest", "ranks", "scalars"})
_IN_OWN = frozenset({"positions", "reader_states", "work", "speeds", "norms"})


class FrameValidator:
    """Validates the frames that a leader receives from its neighbours in one quorum. ``own`` is its hello."""

    def __init__(self, topology: Topology, own: pb.PeerHello) -> None:
        self._topology = topology
        self._layout_digest = own.layout_digest
        self._group_ranks = range(len(own.state_addresses))
        self._bodies = _IN_TREE if topology.is_tree else _IN_MESH
        self._all_ranks = list(range(topology.members))
        self._beyond = {
            edge: [rank for rank in self._all_ranks if ranks >> rank & 1]
            for edge, ranks in topology.beyond.items()
        }
        self._greeted: set[int] = set()

    def check_hello(self, hello: pb.PeerHello) -> None:
        """Raise WireError if the hello is invalid. A different layout passes, so that the core can report it."""
        _check_weight(hello.weight)
        if max(len(hello.replica_id), len(hello.layout_digest)) > MAX_NAME_CHARS:
            raise WireError(f"a name in its hello has more than {MAX_NAME_CHARS} characters")
        if any(len(address) > MAX_TEXT_CHARS for address in hello.state_addresses):
            raise WireError(f"an address in its hello has more than {MAX_TEXT_CHARS} characters")
        found = len(hello.state_addresses)
        needed = len(self._group_ranks)
        if found != needed and hello.layout_digest == self._layout_digest:
            raise WireError(f"its hello has {found} state addresses for {needed} ranks")

    def admit(self, neighbour: int, frame: pb.PeerFrame) -> None:
        """Validate a frame received from ``neighbour`` after its hello.

        Raises:
            WireError: If a correct leader would not send this frame. The connection must then be closed.
        """
        body = frame.WhichOneof("body")
        if body not in self._bodies:
            raise WireError(f"a frame of kind {body} is not valid in a quorum of {self._topology.members}")
        if body == "block":
            self._check_block(frame.block)
            _check_work(frame.block, [neighbour])
        elif body == "fenced":
            _check_halt(frame.fenced)
        elif body == "progress":
            self._check_progress(neighbour, frame.progress)
        elif body == "tally":
            self._check_tally(neighbour, frame.tally)
        elif body == "hellos":
            self._admit_hellos(neighbour, frame.hellos)
        elif body in ("waiting", "rendezvous", "moving"):
            if body != "moving":
                _check_group_rank(getattr(frame, body).group_rank, self._group_ranks)
            if self._topology.is_tree and frame.origin not in self._beyond[neighbour]:
                raise WireError(f"it sent a frame on behalf of replica rank {frame.origin}")

    def _check_progress(self, neighbour: int, progress: pb.PeerProgress) -> None:
        present = int.from_bytes(progress.posted) | int.from_bytes(progress.working)
        not_represented = present & ~self._topology.beyond[neighbour]
        # A relay may send the yes votes of both sides. The receiver counts only those from behind the sender.
        if not_represented or int.from_bytes(progress.yes) > self._topology.everybody:
            raise WireError("its progress frame names replica ranks that it does not represent")

    def _check_tally(self, neighbour: int, tally: pb.PeerTally) -> None:
        ranks: list[int] = []
        for cohort in tally.cohorts[:]:
            ranks += self._checked_ranks(cohort)
        # A tally from the parent covers the whole quorum, and one from a child covers its subtree.
        expected = self._all_ranks if neighbour == self._topology.parent else self._beyond[neighbour]
        if sorted(ranks) != expected:
            raise WireError("its tally does not count each member that it represents exactly once")

    def _admit_hellos(self, neighbour: int, hellos: pb.PeerHellos) -> None:
        if neighbour in self._greeted:
            raise WireError("it has sent its hellos twice")
        if not set(self._beyond[neighbour]) <= set(hellos.by_rank) <= set(self._all_ranks):
            raise WireError("its hellos do not match the members that it represents")
        for hello in hellos.by_rank.values():
            self.check_hello(hello)
        self._greeted.add(neighbour)

    def _check_block(self, block: pb.ControlBlock) -> None:
        if block.ranks or block.heaviest:
            raise WireError("its block has fields that belong to the total of a cohort")
        _check_contribution(block, self._group_ranks)

    def _checked_ranks(self, cohort: pb.PeerTally.Cohort) -> list[int]:
        """Validate a cohort and return its ranks. Each part is checked separately, because relays merge them."""
        try:
            common = pb.ControlBlock.FromString(cohort.common)
            own = pb.ControlBlock.FromString(cohort.own)
        except DecodeError:
            raise WireError("a cohort of its tally is not a valid control block") from None
        self._check_block(common)
        total = cohort.total
        for part, allowed in ((total, _IN_TOTAL), (own, _IN_OWN)):
            for field, _ in part.ListFields():
                if field.name not in allowed:
                    raise WireError(f"a cohort of its tally has {field.name} in the wrong part")
        for state in own.reader_states[:]:
            _check_group_rank(state.group_rank, self._group_ranks)
        ranks = total.ranks[:]
        weight = total.weight
        heaviest = total.heaviest
        _check_work(common, [])
        _check_work(own, ranks)
        _check_weight(heaviest)
        # Twice the exact bound leaves room for rounding.
        is_in_range = heaviest <= weight <= 2 * len(ranks) * heaviest
        flag_matches = common.weight == float(weight > 0)
        if not (ranks and is_in_range and flag_matches):
            raise WireError(f"a cohort of {len(ranks)} members in its tally cannot have the weight {weight}")
        return ranks


def check_report(rank: int, frame: pb.RankFrame) -> None:
    """Raise WireError unless group rank ``rank`` may send this to its leader, after its hello."""
    body = frame.WhichOneof("body")
    if body == "posted":
        _check_contribution(frame.posted, range(rank, rank + 1))
        if frame.posted.reposts > MAX_REPOSTS:
            raise WireError(f"it counts {frame.posted.reposts} reposts, more than {MAX_REPOSTS}")
    elif body == "heartbeat":
        beat = frame.heartbeat
        if len(beat.phase) > MAX_NAME_CHARS or max(beat.step, beat.counter) > MAX_PROGRESS:
            raise WireError("its heartbeat has a phase that is too long, or a number that is too large")
    elif body in ("hello", None):
        raise WireError(f"a frame of kind {body} is not a valid report")


def _check_contribution(message: pb.ControlBlock | pb.RankPosted, group_ranks: range) -> None:
    _check_weight(message.weight)
    _check_halt(message)
    if message.digest_slices > MAX_SLICES:
        raise WireError(f"it wants {message.digest_slices} digest slices, more than {MAX_SLICES}")
    for state in message.reader_states[:]:  # A slice is faster than the iterator of protobuf.
        _check_group_rank(state.group_rank, group_ranks)


def _check_halt(message: pb.ControlBlock | pb.RankPosted | pb.PeerFenced) -> None:
    if not message.HasField("halt"):
        return
    halt = message.halt
    # The ranks take an empty reason for an operator's stop, which has status 0.
    if not (0 < len(halt.code) <= MAX_NAME_CHARS and 0 < len(halt.reason) <= MAX_TEXT_CHARS):
        raise WireError(f"its halt needs a code, and a reason of 1 to {MAX_TEXT_CHARS} characters")


def _check_work(block: pb.ControlBlock, members: list[int]) -> None:
    """Raise WireError unless each entry of work is for a different one of ``members``, and repeats no micro-batch."""
    named = [entry.replica_rank for entry in block.work[:]]
    if not named:
        return
    if len(set(named).intersection(members)) < len(named):
        raise WireError(
            "it names the micro-batches of a member twice, or of a member that it does not represent"
        )
    if any(len(set(entry.shards)) < len(entry.shards) for entry in block.work):
        raise WireError("it names a micro-batch twice")


def _check_weight(weight: float) -> None:
    if not 0 <= weight <= MAX_WEIGHT:
        raise WireError(f"its weight is {weight}, not between 0 and {MAX_WEIGHT}")


def _check_group_rank(rank: int, group_ranks: range) -> None:
    if rank not in group_ranks:
        raise WireError(f"it sent data on behalf of group rank {rank}")
