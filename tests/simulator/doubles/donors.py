"""State servers and fetches of simulated ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from lighthouse.common.messages import Head
from simulator.content import TORN, State
from simulator.doubles.collective import Seat
from simulator.doubles.replica import Fetched, Replica
from simulator.doubles.sentinel import state_digest
from simulator.network import Life, Network
from simulator.threads import Event, sleep
from torchft_plus.core.state.errors import DigestError, StateError
from torchft_plus.core.state.joiner import donor_choice

POLL_MS = 20
CHUNK_MS = 100


class Server:
    """Test double for ``StateServer``: immutable snapshots of one rank's state, captured on request."""

    def __init__(self, read: Callable[[], State]) -> None:
        self.read = read
        self.addresses: tuple[str, ...] = ()
        self.published: Head | None = None
        self.changing = self.withdrawn = False
        self.pins: dict[Head, int] = {}
        """Expected number of readers per snapshot. A snapshot with 0 readers is released at the next update."""
        self.snapshots: dict[Head, State] = {}

    def publish(self, head: Head, update_follows: bool = False) -> None:
        """Record that the live state is at ``head``."""
        self.published = head
        self.changing = False
        self.withdrawn = False
        self._serve_point()

    def before_update(self) -> None:
        """Capture the state if it is pinned, and release unpinned snapshots, before an update."""
        if not self.changing:
            self._serve_point()
        self.changing = True
        for head in [head for head in self.snapshots if not self.pins.get(head)]:
            self.unpin(head)

    def pin(self, head: Head, readers: int = 1) -> None:
        """Keep the snapshot at ``head`` for readers that may request it."""
        self.pins[head] = max(readers, self.pins.get(head, 0))

    def unpin(self, head: Head) -> None:
        """Release the snapshot at ``head``."""
        self.pins.pop(head, None)
        self.snapshots.pop(head, None)

    def withdraw(self) -> None:
        """Stop serving until the next ``publish``."""
        self.pins.clear()
        self.snapshots.clear()
        self.withdrawn = True

    def is_asked_for(self, head: Head) -> bool:
        """Return True if ``head`` is pinned but not captured yet."""
        return head in self.pins and head not in self.snapshots

    def close(self) -> None:
        self.withdraw()

    def acquire(self, head: Head, readers: int = 1) -> State | str | None:
        """Return the snapshot, None if it may still be captured, or a message that says why it is unavailable."""
        if head in self.snapshots:
            self.pin(head, readers)
            return self.snapshots[head]
        if self.withdrawn:
            return "this replica serves nothing at the moment"
        published = self.published
        if published is not None and head != published and head.order <= published.order:
            return "no joiner had requested it before the next update"
        if published is not None and head == published and self.changing:
            return "no joiner had requested it before the next update"
        self.pin(head, readers)
        return None

    def _serve_point(self) -> None:
        if self.published is not None and self.published in self.pins:
            self.snapshots.setdefault(self.published, self.read())


class Directory:
    """All state servers, by address. ``on_transfer`` is called with each donor that begins to send."""

    def __init__(self, network: Network, on_transfer: Callable[[Life], None]) -> None:
        self._network = network
        self._world = network.world
        self._on_transfer = on_transfer
        self._servers: dict[str, tuple[Life, Server]] = {}

    def add(self, life: Life, server: Server) -> None:
        """Register a rank's server and assign its address."""
        server.addresses = (f"{life.host}:{next(self._network.ports)}",)
        self._servers[server.addresses[0]] = (life, server)

    def fetch_state(
        self,
        reader: Life,
        replica: Replica,
        head: Head,
        donors: list[str],
        *,
        cancel: Event,
        on_bytes: Callable[[int], None],
        **_options: object,
    ) -> Fetched:
        """Test double for ``fetch_state``. Try the donors in random order, and raise StateError if none serves ``head``."""
        world = self._world
        for donor in world.random.sample(donors, len(donors)):
            state = self._acquire(reader, donor, head, cancel)
            if state is None:
                continue
            held = {
                candidate: snapshot
                for candidate in donors
                if (snapshot := self._snapshot(reader, candidate, head))
            }
            digests = {holder: state_digest(snapshot) for holder, snapshot in held.items()}
            if digests[donor] != donor_choice.largest_set(digests, donors):
                continue
            life = self._servers[donor][0]
            updates = replica.updates
            replica.first_byte(head, state)
            self._on_transfer(life)
            transfer_ms = self._network.delay_ms(life.host, reader.host) + world.between(
                world.settings.pace.transfer_ms
            )
            if not self._download(reader, donor, transfer_ms, cancel, on_bytes):
                break
            bad = not world.calm and world.chance(world.settings.bad_transfer_chance)
            if not bad and self._snapshot(reader, donor, head):
                state = state if updates == replica.updates else replace(state, content=TORN)
                return Fetched(state, [snapshot.flips for snapshot in held.values()])
            world.hit("a transfer is bad" if bad else "a donor is lost in mid-transfer")
        world.hit("a fetch fails")
        raise StateError("no donor serves it")

    def receive_state(
        self,
        reader: Life,
        replica: Replica,
        head: Head,
        donors: Mapping[str, int],
        connect: Callable[[], Seat],
        *,
        cancel: Event,
        on_bytes: Callable[[int], None],
        **_options: object,
    ) -> Fetched:
        """Test double for ``receive_state``. The bytes are those of the senders' live state."""
        world = self._world
        held = {donor: state for donor in donors if (state := self._manifest(reader, donor, head, cancel))}
        if not held or cancel.is_set():
            raise StateError("no donor serves it")
        digests = {donor: state_digest(state) for donor, state in held.items()}
        agreeing = [
            donor for donor in held if digests[donor] == donor_choice.largest_set(digests, list(donors))
        ]
        state = held[agreeing[0]]
        updates = replica.updates
        replica.first_byte(head, state)
        seat = connect()
        senders = [seat.collective.seats[rank] for rank in donors.values()]
        with seat.carrying():
            seat.wait_until(lambda: all(sender.serves == seat.spec.rank for sender in senders))
            world.hit("the communicator carries the state")
            self._on_transfer(world.random.choice([seat, *senders]).life)
            total_ms = world.between(world.settings.pace.transfer_ms)
            for done_ms in range(0, total_ms, CHUNK_MS):
                sleep(reader, min(CHUNK_MS, total_ms - done_ms))
                if seat.error is not None or seat.collective.is_hindered(seat):
                    world.hit("a member is lost while the communicator carries the state")
                seat.wait_until(lambda: True)
                seat.move_data()
                on_bytes(1)
            sent = [self._servers[donor][1].read() for donor in agreeing]
            seat.has_received = True
        if any(live.content != state.content for live in sent):
            world.fail("M32", "a donor has updated its state while it was sending it")
        is_bad = not world.calm and world.chance(world.settings.bad_transfer_chance)
        if is_bad or any(live.flips != state.flips for live in sent):
            world.hit("the communicator delivers a wrong state")
            raise DigestError("its digest differs from the donors'")
        state = state if updates == replica.updates else replace(state, content=TORN)
        return Fetched(state, [snapshot.flips for snapshot in held.values()])

    def send_state(self, server: Server, head: Head, seat: Seat, receivers: Sequence[int]) -> None:
        """Test double for ``send_state``."""
        with seat.carrying():
            for rank in receivers:
                seat.serves = rank
                seat.wait_until(lambda rank=rank: seat.collective.seats[rank].has_received)

    def _manifest(self, reader: Life, donor: str, head: Head, cancel: Event) -> State | None:
        """Wait for a donor's snapshot for as long as it answers, without making it keep a copy."""
        stall_ms = self._world.settings.timeouts.transfer_stall_ms
        answered_ms = reader.now_ms
        wait_ms = self._world.delay_ms()
        while not cancel.wait(wait_ms / 1000) and reader.now_ms - answered_ms <= stall_ms:
            wait_ms = POLL_MS
            if (server := self._reach(reader, donor)) is not None:
                answered_ms = reader.now_ms
                if (answer := server.acquire(head, readers=0)) is not None:
                    return answer if isinstance(answer, State) else None
        return None

    def _download(
        self, reader: Life, donor: str, total_ms: int, cancel: Event, on_bytes: Callable[[int], None]
    ) -> bool:
        """Wait for ``total_ms``, and report each chunk that arrives. Return False if the fetch is cancelled."""
        stalls = self._world.settings.profile == "slow_joiners" and not self._world.calm
        for done_ms in range(0, total_ms, CHUNK_MS):
            if cancel.wait(min(CHUNK_MS, total_ms - done_ms) / 1000):
                return False
            if not stalls and self._reach(reader, donor):
                on_bytes(1)
        return True

    def _acquire(self, reader: Life, donor: str, head: Head, cancel: Event) -> State | None:
        stall_ms = self._world.settings.timeouts.transfer_stall_ms
        since_ms = reader.now_ms
        slow = not self._world.calm and self._world.chance(self._world.settings.bad_transfer_chance / 2)
        # A donor whose first address stalls and whose second one is slow sends its manifest very late.
        wait_ms = self._world.between((0, 8 * stall_ms)) if slow else self._world.delay_ms()
        while not cancel.wait(wait_ms / 1000):
            server = self._reach(reader, donor)
            wait_ms = POLL_MS
            answer = None if server is None else server.acquire(head)
            if isinstance(answer, State):
                return answer
            if answer is not None or reader.now_ms - since_ms > stall_ms * (1 if server is None else 4):
                break
        return None

    def _snapshot(self, reader: Life, address: str, head: Head) -> State | None:
        server = self._reach(reader, address)
        return None if server is None else server.snapshots.get(head)

    def _reach(self, reader: Life, address: str) -> Server | None:
        life, server = self._servers[address]
        blocked = self._network.blocked(life.host, reader.host) or self._network.blocked(
            reader.host, life.host
        )
        return server if life.alive and not life.paused and not blocked else None
