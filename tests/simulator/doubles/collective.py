"""Simulated collectives. An operation may succeed on any subset of the members, and may finish late.

A *collective* is shared by rank r of every group in one quorum. A *seat* is one member's communicator in it.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager

import torch

from simulator.content import Gradient
from simulator.fabric import Fabric, LinkFault, Symptom
from simulator.network import Life, Network
from simulator.threads import Event, sleep
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import PostedOperation

RETRY_MS = 15
"""Polling interval of a blocked operation."""


class Operation(PostedOperation):
    """One allreduce on one seat, of either a gradient (None means zeros) or a ``tensor``."""

    def __init__(self, gradient: Gradient | None, label: str, tensor: torch.Tensor | None) -> None:
        super().__init__()
        self.gradient = gradient
        self.tensor = tensor
        self.number = 0.0 if tensor is None else float(tensor[0])
        self.label = label
        """Identifies the reduction within its step. Communicators match operations by order, so they could mix two up."""
        self.result: tuple[Gradient, ...] | None = None


class Seat:
    """Test double for ``Communicator``."""

    _device = torch.device("cpu")

    def __init__(self, collective: Collective, life: Life, spec: CommunicatorSpec) -> None:
        self.collective = collective
        self.life = life
        self.spec = spec
        self.error: CommunicatorError | None = None
        self.operations: list[Operation] = []
        self.slow: list[Operation] = []
        """Operations whose data is arriving slowly at this seat."""
        self._progress = 0
        self.built = Event(life)
        """Set when the build has finished or failed."""
        self.carries = False
        """True while this seat sends or receives the state."""
        self.serves: int | None = None
        """The rank of the receiver for which this sender waits."""
        self.has_received = False

    def post(self, gradient: Gradient | None, label: str, tensor: torch.Tensor | None = None) -> Operation:
        """Start an allreduce."""
        operation = Operation(gradient, label, tensor)
        if self.carries and self.error is None:
            self.life.world.fail("M32", f"{self.life.name} posts a reduction within a transfer of state")
        if self.spec.ahead and not (self.operations or self.spec.is_test):
            self.life.world.hit("a communicator that was built ahead is used")
        if self.error is not None:
            operation.finish(self.error)
        else:
            self.operations.append(operation)
            self.collective.posted(len(self.operations) - 1)
        return operation

    def allreduce(self, tensor: torch.Tensor, op: object = None, place: object = None) -> Operation:
        return self.post(None, f"part {tensor.numel()}", tensor)

    @contextmanager
    def carrying(self) -> Generator[None]:
        """Mark a transfer of state. It must be the first use of the communicator."""
        if self.operations:
            self.life.world.fail("M32", f"{self.life.name} begins a transfer of state after a reduction")
        self.carries = True
        try:
            yield
        finally:
            self.carries = False

    def wait_until(self, condition: Callable[[], bool]) -> None:
        """Block until ``condition`` holds and all members can be reached. Raises the error of the communicator."""
        while self.error is None and (
            self.collective.breaks() or self.collective.is_hindered(self) or not condition()
        ):
            sleep(self.life, RETRY_MS)
        if self.error is not None:
            raise self.error

    def move_data(self) -> None:
        """Count some progress of a transfer."""
        self._progress += 1

    def progress(self) -> int:
        """Return a counter that grows with every call while data for a slow operation is arriving."""
        self.slow = [operation for operation in self.slow if not operation.poll()]
        self._progress += bool(self.slow) and not (
            self.collective.breaks() or self.collective.is_hindered(self)
        )
        return self._progress

    def renew_deadline(self) -> None:
        """Do nothing: a seat has no deadline of its own."""

    def abort(self, reason: str) -> None:
        self.collective.fail(self, CommunicatorError(reason))

    def retire(self) -> None:
        self.abort("retired")


class Collective:
    """All seats of one quorum and group rank."""

    def __init__(self, network: Network, fabric: Fabric) -> None:
        self._network = network
        self._fabric = fabric
        self._world = network.world
        self._is_broken = False
        """True once a fault of the data network has stopped it. It stays stopped if that fault passes."""
        self.seats: dict[int, Seat] = {}

    def join(self, life: Life, spec: CommunicatorSpec) -> Seat:
        """Add a seat. The communicators are built once all members have joined."""
        seat = self.seats[spec.rank] = Seat(self, life, spec)
        if len(self.seats) == spec.world_size:
            for other in self.seats.values():
                other.life.after(self._world.between(self._world.settings.pace.build_ms), self._build, other)
        return seat

    def posted(self, index: int) -> None:
        """Once all members have posted operation ``index``, schedule its completion separately for each."""
        if all(len(seat.operations) > index for seat in self.seats.values()):
            for seat in self.seats.values():
                seat.life.after(
                    self._delay_ms(seat) + self._slowness_ms(seat, index), self._finish, seat, index
                )

    def fail(self, culprit: Seat, error: CommunicatorError, silently: bool = False) -> None:
        """Fail one seat. The other members' operations fail now, later, or only at their deadline."""
        if culprit.error is not None:
            return
        culprit.error, world = error, self._world
        culprit.built.set()
        for operation in culprit.operations:
            if not operation.poll():
                culprit.life.after(world.between((0, 4)), operation.finish, error)
        for seat in self.seats.values():
            cut_off = silently or self._network.blocked(culprit.life.host, seat.life.host)
            cut_off = cut_off or self._fabric.fault_between(culprit.life, [seat.life]) is not None
            if seat.error is None and not cut_off and world.chance(0.8):
                peer_error = CommunicatorError(
                    "a peer broke the connection", culprit.spec.rank if world.chance(0.5) else None
                )
                seat.life.after(world.between((0, 40)), self.fail, seat, peer_error)

    def breaks(self) -> bool:
        """Use the links between the members. Return True if one is broken, whose symptom then follows."""
        if not self._is_broken and (fault := self._fault()) is not None:
            self._is_broken = True
            self._world.hit(f"a lasting fault shows as {fault.symptom.value}")
            for seat in self._noticing(fault):
                error = CommunicatorError("remote process exited or there was a network error")
                seat.life.after(fault.delay_ms, self.fail, seat, error, True)
        return self._is_broken

    def _fault(self) -> LinkFault | None:
        seats = self.seats.values()
        return self._fabric.fault_among(
            [seat.life for seat in seats], any(seat.spec.is_test for seat in seats)
        )

    def _noticing(self, fault: LinkFault) -> list[Seat]:
        """Return the seats that get an error."""
        seats = [self.seats[rank] for rank in sorted(self.seats)]
        culprits = [seat for seat in seats if fault.afflicts(seat.life)]
        if fault.symptom in (Symptom.ERROR_AT_CULPRIT, Symptom.FAILED_BUILD):
            return culprits
        if fault.symptom is Symptom.ERROR_AT_NEIGHBOR:
            return [seats[seats.index(culprit) - 1] for culprit in culprits]
        return seats if fault.symptom is Symptom.ERROR_EVERYWHERE else []

    def _build(self, seat: Seat) -> None:
        fault = self._fault()
        stops_builds = fault is not None and fault.symptom in (Symptom.FAILED_BUILD, Symptom.HANGING_BUILD)
        if stops_builds and self.breaks():
            return
        if seat.error is None and self.is_hindered(seat):
            seat.life.after(RETRY_MS, self._build, seat)
        else:
            seat.built.set()

    def _finish(self, seat: Seat, index: int) -> None:
        operation = seat.operations[index]
        if operation.poll() or self.breaks():
            return
        if self.is_hindered(seat) and self._world.chance(0.8):
            seat.life.after(RETRY_MS, self._finish, seat, index)
            return
        if len({other.spec.quorum_id for other in self.seats.values()}) > 1:
            self._world.fail("M24", "the members of one communicator use it under different quorums")
        inputs = [other.operations[index] for other in self.seats.values()]
        if any(posted.label != operation.label for posted in inputs):
            self._world.fail(
                "P1", f"a communicator mixes different reductions: {[posted.label for posted in inputs]}"
            )
        if operation.tensor is not None:
            operation.tensor.fill_(sum(posted.number for posted in inputs))
        operation.result = tuple(sorted(posted.gradient for posted in inputs if posted.gradient is not None))
        operation.finish()

    def _slowness_ms(self, seat: Seat, index: int) -> int:
        world = self._world
        chance = self._world.settings.slow_reduction_chance
        if not chance or world.calm or len(self.seats) == 1 or not world.chance(chance):
            return 0
        world.hit("a reduction is slow")
        seat.slow.append(seat.operations[index])
        return world.between((0, 3 * world.settings.timeouts.timeout_ms))

    def _delay_ms(self, seat: Seat) -> int:
        """Return the delay of the slowest link to ``seat``."""
        if self._network.is_whole:
            return self._world.delay_ms()
        sources = {other.life.host: None for other in self.seats.values() if other is not seat}
        delays = [self._network.delay_ms(source, seat.life.host) for source in sources]
        return max(delays, default=0)

    def is_hindered(self, seat: Seat) -> bool:
        """Return True if another member is paused, dead or partitioned from ``seat``."""
        for other in self.seats.values():
            if other is seat:
                continue
            if other.life.paused or not other.life.alive:
                return True
            mine = seat.life.host
            theirs = other.life.host
            if self._network.blocked(mine, theirs) or self._network.blocked(theirs, mine):
                return True
        return False


class Collectives:
    """All collectives of a run, keyed like their rendezvous: by quorum id and group rank."""

    def __init__(self, network: Network, fabric: Fabric) -> None:
        self._network = network
        self._fabric = fabric
        self._by_key: dict[tuple[int, int], Collective] = {}
        self._seats: dict[Life, list[Seat]] = {}

    def join(self, life: Life, spec: CommunicatorSpec) -> Seat:
        """See ``Collective.join``."""
        key = (spec.quorum_id, life.rank)
        seat = self._by_key.setdefault(key, Collective(self._network, self._fabric)).join(life, spec)
        self._seats.setdefault(life, []).append(seat)
        return seat

    def life_ended(self, life: Life, silently: bool) -> None:
        """Fail the seats of a process that has exited."""
        for seat in self._seats.pop(life, []):
            seat.collective.fail(seat, CommunicatorError("dead"), silently)


class Backend:
    """Test double for the communicator ``Backend`` of one process."""

    carries_state = True

    def __init__(self, collectives: Collectives, life: Life) -> None:
        self._collectives = collectives
        self._life = life

    def create(self, spec: CommunicatorSpec) -> Seat:
        if spec.is_test:
            self._life.world.hit("a link test")
        seat = self._collectives.join(self._life, spec)
        if not seat.built.wait((spec.build_timeout_ms or spec.timeout_ms) / 1000):
            seat.abort("not built in time")
        if seat.error is not None:
            raise seat.error
        return seat

    def release(self) -> None: ...
