"""Drives a quorum core directly, with named members, a millisecond clock and recorded messages."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from lighthouse.common.messages import (
    Announce,
    Down,
    Fault,
    Head,
    Heartbeat,
    Hello,
    LinkTest,
    LinkTested,
    Position,
    Probe,
    Probed,
    Process,
    Progress,
    Quorum,
    QuorumFormed,
    QuorumRequest,
    Retired,
    Revoke,
    Vote,
)
from lighthouse.core.interface import (
    Close,
    Connected,
    CoreConfig,
    Disconnected,
    Effect,
    Emit,
    Event,
    ExitSeen,
    PeerView,
    Ponged,
    Received,
    Record,
    Resumed,
    Send,
    SendPing,
    Store,
)
from lighthouse.core.quorum_core import QuorumCore

START = Head(0, 0, "d0")
CLOCK_SECONDS = 1_000
HEARTBEAT_MS = 500


class Driver:
    """A Lighthouse of one job. Names are replica_ids; "a2" is the second incarnation of "a"."""

    def __init__(
        self, record: Record | None = None, clock_seconds: float = CLOCK_SECONDS, **config: int
    ) -> None:
        self.now_ms = 0
        self.config = CoreConfig(**config)  # type: ignore[arg-type]
        self.record = record
        self.core = QuorumCore(self.config, record, clock_seconds, 0)
        self.inbox: dict[Process, list[Down]] = defaultdict(list)
        self.pings: list[Process] = []
        self.closed: list[tuple[Process, int]] = []
        self.sessions: dict[Process, int] = defaultdict(int)
        self.steps: dict[Process, int] = defaultdict(int)
        """The step that each process reports in its heartbeats."""
        self.hellos: dict[str, dict[str, int]] = defaultdict(dict)
        """Extra fields of each process's hello, by name."""
        self.cut: set[frozenset[str]] = set()
        """Pairs of replica_ids whose probes fail. Probes are answered at once."""
        self.probes = 0
        self.link_test: Callable[[str, list[str]], str | None] = lambda name, members: ""
        """Returns a group's immediate answer to a test with these members: its failure, or None for no answer."""
        self.link_tests: dict[int, LinkTest] = {}
        self.quorums: list[Quorum] = []
        self.log: list[Emit] = []
        self._ended: set[tuple[Process, int]] = set()
        self._carry_out(self.core.start())

    # --- events -------------------------------------------------------------------------------------------

    def connect(
        self, name: str, quorum: Quorum | None = None, position: Position | None = None, session: int = 0
    ) -> None:
        """Open a stream and receive the reply."""
        self.try_to_connect(name, quorum, position, session)
        self.heartbeat(name, counter=0)

    def try_to_connect(
        self, name: str, quorum: Quorum | None = None, position: Position | None = None, session: int = 0
    ) -> None:
        who = process(name)
        self.sessions[who] = session or self.sessions[who] + 1
        hello = Hello(position or Position(0, START, in_sync=True), "host:1", 1, quorum, **self.hellos[name])
        self.event(Connected(who, self.sessions[who], hello))

    def ask(self, name: str, position: Position | None = None, leaving: bool = False) -> None:
        self.up(name, QuorumRequest(position or Position(0, START, in_sync=True), leaving))

    def up(self, name: str, message: QuorumRequest | Heartbeat | Fault) -> None:
        who = process(name)
        self.event(Received(who, self.sessions[who], message))

    def heartbeat(self, name: str, counter: int, phase: str = "compute") -> None:
        self.up(name, Heartbeat(Progress(self.steps[process(name)], phase, counter)))

    def fault(self, name: str, peer: str | None = None) -> None:
        self.up(name, Fault(self.quorum.id, peer, "broken"))

    def disconnect(self, name: str) -> None:
        who = process(name)
        self._ended.add((who, self.sessions[who]))
        self.event(Disconnected(who, self.sessions[who]))

    def exit_seen(self, name: str) -> None:
        self.event(ExitSeen(process(name)))

    def pong(self, name: str) -> None:
        self.event(Ponged(process(name), self.sessions[process(name)]))

    def resume(self) -> None:
        self.event(Resumed())

    def wait(self, ms: int, beats: str = "") -> None:
        """Let time pass; the members named in ``beats`` keep sending heartbeats."""
        end_ms = self.now_ms + ms
        while self.now_ms < end_ms:
            due_ms = self.core.deadline_ms()
            due_ms = end_ms if due_ms is None else due_ms
            due_ms = min(due_ms, self.now_ms + HEARTBEAT_MS) if beats else due_ms
            self.now_ms = min(end_ms, max(self.now_ms + 1, due_ms))
            for name in beats.split():
                self.heartbeat(name, counter=7)
            if (self.core.deadline_ms() or end_ms + 1) <= self.now_ms:
                self._carry_out(self.core.tick(self.now_ms))
                assert (self.core.deadline_ms() or end_ms + 1) > self.now_ms, "a tick does all that is due"

    def event(self, event: Event) -> None:
        self._carry_out(self.core.handle(event, self.now_ms))

    # --- short forms ----------------------------------------------------------------------------------------

    def form(self, names: str) -> Quorum:
        """Form the first quorum."""
        for name in names.split():
            self.connect(name)
        for name in names.split():
            self.ask(name)
        return self.quorum

    def ask_fenced(self, names: str, head: Head | None = None, voted: Vote | None = None) -> None:
        """Request a quorum after fencing the last one. The head defaults to that quorum's base."""
        for name in names.split():
            self.ask(name, Position(self.quorum.id, head or self.quorum.base, voted, in_sync=True))

    @property
    def quorum(self) -> Quorum:
        assert self.core.q_last is not None
        return self.core.q_last

    @property
    def members(self) -> str:
        """Members of the last quorum in order; joiners in brackets."""
        names = [(name_of(m.process), m.contributor) for m in self.quorum.members]
        return " ".join(name if in_sync else f"({name})" for name, in_sync in names)

    def messages(self, name: str) -> list[Down]:
        """Messages sent to this process since the last call."""
        return self.inbox.pop(process(name), [])

    def revocations(self, name: str) -> list[tuple[int, bool]]:
        return [(w.quorum_id, w.now) for w in self.messages(name) if isinstance(w, Revoke)]

    def retired(self, name: str) -> list[Retired]:
        return [w for w in self.messages(name) if isinstance(w, Retired)]

    def announcements(self, name: str) -> str:
        return " ".join(w.text for w in self.messages(name) if isinstance(w, Announce))

    def logged(self, text: str) -> int:
        """How many lines of the log contain ``text``."""
        return sum(text in line.text for line in self.log)

    def view(self, name: str) -> PeerView | None:
        return next((p for p in self.core.view(self.now_ms).peers if p.process == process(name)), None)

    def state(self, name: str) -> str:
        return view.state if (view := self.view(name)) else "unknown"

    def until(self, condition: Callable[[], object], ms: int, beats: str = "") -> None:
        """Assert that ``condition`` becomes true after exactly ``ms``."""
        self.wait(ms - 1, beats)
        assert not condition(), "too early"
        self.wait(1)
        assert condition(), "too late"

    @property
    def round(self) -> str:
        return self.core.view(self.now_ms).round

    @property
    def waiting(self) -> str:
        return self.core.view(self.now_ms).waiting

    # --- effects --------------------------------------------------------------------------------------------

    def _carry_out(self, effects: list[Effect]) -> None:
        self.core.validate()
        answers: list[Received] = []
        for effect in effects:
            match effect:
                case Store():
                    stored = self.record.epoch if self.record is not None else None
                    assert effect.expected_epoch == stored, "the core knows what it has stored"
                    self.record = effect.record
                case Send():
                    stream = (effect.process, effect.session)
                    assert effect.session > 0 and stream not in self._ended, "its stream is open"
                    if isinstance(effect.message, Retired):
                        assert Close(*stream, effect.message.reason) in effects
                    if isinstance(effect.message, QuorumFormed):
                        self._sent(effect.message.quorum)
                    if isinstance(effect.message, Probe):
                        answers.append(Received(*stream, self._probe(effect.process, effect.message)))
                    elif isinstance(effect.message, LinkTest):
                        tested = self._test_link(effect.process, effect.message)
                        answers += [Received(*stream, tested)] if tested else []
                    else:
                        self.inbox[effect.process].append(effect.message)
                case SendPing():
                    self.pings.append(effect.process)
                case Close():
                    self.closed.append((effect.process, effect.session))
                case Emit():
                    self.log.append(effect)
        for answer in answers:
            self.event(answer)

    def _probe(self, who: Process, probe: Probe) -> Probed:
        self.probes += 1
        members = [member.process for member in probe.members]
        unreached = tuple(one for one in members if {who.replica_id, one.replica_id} in self.cut)
        return Probed(tuple(one for one in members if one not in unreached), unreached)

    def _test_link(self, who: Process, test: LinkTest) -> LinkTested | None:
        self.link_tests[test.id] = test
        failure = self.link_test(name_of(who), [name_of(member.process) for member in test.members])
        return None if failure is None else LinkTested(test.id, failure, (1,) if failure else ())

    def _sent(self, quorum: Quorum) -> None:
        assert self.record is not None, "stored before anyone is told (L1)"
        assert self.record.q_last == quorum, "stored before anyone is told (L1)"
        if not self.quorums or self.quorums[-1] is not quorum:
            if self.quorums and self.quorums[-1] != quorum:
                assert quorum.id > self.quorums[-1].id
            self.quorums.append(quorum)


def trio(**config: int) -> Driver:
    """Three members in their first quorum."""
    driver = Driver(min_replicas=1, expected_replicas=3, **config)
    driver.form("a b c")
    for name in "abc":
        driver.messages(name)
    return driver


def process(name: str) -> Process:
    """ "a" and "a1" are the first incarnation of replica a, "a2" the second."""
    replica, number = (name[:-1], name[-1]) if name[-1].isdigit() else (name, "1")
    return Process(replica, number)


def name_of(who: Process) -> str:
    return who.replica_id + ("" if who.incarnation == "1" else who.incarnation)
