"""The messages of ``lighthouse.common.messages`` to protobuf and back.

All network input is validated here: strings and lists are bounded, numbers are sane,
a quorum names each replica once. A bad message raises :class:`WireError`, which names the field.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from google.protobuf.message import DecodeError as DecodeError
from google.protobuf.message import Message

from lighthouse.common.addresses import NAME_RULE, is_address, is_name
from lighthouse.common.messages import (
    MAX_NAMED_RANKS,
    Announce,
    Down,
    EndLinkTest,
    Fault,
    Finish,
    GiveUp,
    Head,
    Heartbeat,
    Hello,
    Identity,
    LinkTest,
    LinkTested,
    LinkTestInfo,
    Member,
    Position,
    Prepare,
    Prepared,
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
from lighthouse.common.timeouts import Timeouts
from lighthouse.pb import lighthouse_pb2 as pb

MAX_NAME_CHARS = 256
MAX_TEXT_CHARS = 4096
MAX_MEMBERS = 4096
MAX_TRAITS = 1024
MAX_HOSTS = 1024
MAX_NUMBER = 2**63 - 1
MAX_GROUP_WORLD_SIZE = 1_000_000
MAX_EVENT_BYTES = 256 * 1024
MAX_MESSAGE_BYTES = 4 * 1024 * 1024


_NAME = re.compile(r"[^\x00-\x1f\x7f]+")


class WireError(ValueError):
    """A received message is invalid. The error names the field and the problem."""


@dataclass(frozen=True, slots=True)
class Open:
    """The first message of a session, with the sender's identity and full state."""

    job_id: str
    process: Process
    session: int
    hello: Hello


@dataclass(frozen=True, slots=True)
class Ping:
    """A liveness check, which the member answers immediately with :class:`Pong`."""


@dataclass(frozen=True, slots=True)
class Pong:
    """Answer to a ping: the process is alive."""


@dataclass(frozen=True, slots=True)
class HeartbeatAnswer:
    """Acknowledges ``open``, or a heartbeat that is not quiet."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The Lighthouse's settings, which all members adopt. Sent first on every stream."""

    timeouts: Timeouts
    min_replicas: int


@dataclass(frozen=True, slots=True)
class Events:
    """Lines of event logs, each with the group rank that wrote it."""

    first_line: int
    lines: tuple[tuple[int, bytes], ...]
    sent_s: float = 0.0
    """The sender's Unix time, set during serialization."""


@dataclass(frozen=True, slots=True)
class Order:
    """An operator's order to leave after the current step. With ``stop``, all groups get it and checkpoint first."""

    stop: bool


@dataclass(frozen=True, slots=True)
class SaveOrder:
    """An operator's order to save after the next commit, and to keep training."""

    id: str


SessionUp = Open | QuorumRequest | Heartbeat | Fault | Probed | Prepared | LinkTested | Pong | Events
SessionDown = Down | Ping | HeartbeatAnswer | Limits | Order | SaveOrder

# --- up -----------------------------------------------------------------------------------------------------


def encode_up(message: SessionUp) -> bytes:
    """Serialise a message of a member."""
    match message:
        case Open():
            up = pb.SessionUp(
                open=pb.Open(
                    job_id=message.job_id,
                    process=process_out(message.process),
                    session=message.session,
                    hello=_hello_out(message.hello),
                )
            )
        case QuorumRequest():
            quorum_request = pb.QuorumRequest(
                position=position_out(message.position),
                leaving=message.leaving,
                least_groups=message.least_groups,
            )
            up = pb.SessionUp(quorum_request=quorum_request)
        case Heartbeat():
            up = pb.SessionUp(
                heartbeat=pb.Heartbeat(progress=_progress_out(message.progress), quiet=message.quiet)
            )
        case Fault():
            fault = pb.Fault(
                quorum_id=message.quorum_id,
                peer=message.peer or "",
                reason=shorten(message.reason),
                in_communicator=message.in_communicator,
                may_be_slow=message.may_be_slow,
            )
            up = pb.SessionUp(fault=fault)
        case Probed(reached, unreached):
            probed = pb.Probed(reached=map(process_out, reached), unreached=map(process_out, unreached))
            up = pb.SessionUp(probed=probed)
        case Prepared():
            up = pb.SessionUp(prepared=pb.Prepared(id=message.id, failure=shorten(message.failure)))
        case LinkTested():
            tested = pb.LinkTested(id=message.id, failure=shorten(message.failure), ranks=message.ranks)
            up = pb.SessionUp(link_tested=tested)
        case Pong():
            up = pb.SessionUp(pong=pb.Pong())
        case Events():
            up = pb.SessionUp(events=events_out(message))
    return up.SerializeToString()


def decode_up(data: bytes) -> SessionUp:
    """Parse and check a message of a member; raises WireError."""
    up = _parse(pb.SessionUp, data)
    match up.WhichOneof("body"):
        case "open":
            return _open_in(up.open)
        case "quorum_request":
            request = up.quorum_request
            return QuorumRequest(
                _position_in(request, "quorum_request"), request.leaving, request.least_groups
            )
        case "heartbeat":
            return Heartbeat(_progress_in(up.heartbeat.progress, "heartbeat.progress"), up.heartbeat.quiet)
        case "fault":
            peer = name_in(up.fault.peer, "fault.peer") if up.fault.peer else None
            return Fault(
                number_in(up.fault.quorum_id, "fault.quorum_id"),
                peer,
                _text(up.fault.reason, "fault.reason"),
                up.fault.in_communicator,
                up.fault.may_be_slow,
            )
        case "probed":
            return Probed(
                _processes_in(up.probed.reached, "probed.reached"),
                _processes_in(up.probed.unreached, "probed.unreached"),
            )
        case "prepared":
            return Prepared(
                number_in(up.prepared.id, "prepared.id"), _text(up.prepared.failure, "prepared.failure")
            )
        case "link_tested":
            return LinkTested(
                number_in(up.link_tested.id, "link_tested.id"),
                _text(up.link_tested.failure, "link_tested.failure"),
                tuple(up.link_tested.ranks[:MAX_NAMED_RANKS]),
            )
        case "pong":
            return Pong()
        case "events":
            return events_in(up.events)
        case _:
            raise WireError(
                "a member sent an unknown message type: upgrade the Lighthouse to the trainers' version"
            )


def take_batch(lines: Iterable[tuple[int, bytes]]) -> tuple[tuple[int, bytes], ...]:
    """Return as many leading lines as fit into one message that is small enough not to delay heartbeats."""
    batch: list[tuple[int, bytes]] = []
    size_bytes = 0
    for entry in lines:
        size_bytes += len(entry[1])
        if batch and size_bytes > MAX_EVENT_BYTES:
            break
        batch.append(entry)
    return tuple(batch)


def events_out(events: Events) -> pb.Events:
    """Convert events to protobuf, stamped with the current time."""
    ranks = [rank for rank, _ in events.lines]
    lines = [line for _, line in events.lines]
    return pb.Events(first_line=events.first_line, lines=lines, group_ranks=ranks, sent_s=time.time())


def events_in(events: pb.Events) -> Events:
    """Convert events from protobuf. Raises WireError."""
    if len(events.lines) != len(events.group_ranks):
        raise WireError("events must have exactly one group rank per line")
    return Events(events.first_line, tuple(zip(events.group_ranks, events.lines, strict=True)), events.sent_s)


def encode_down(message: SessionDown) -> bytes:
    """Serialise a message of the Lighthouse."""
    match message:
        case Revoke():
            revoke = pb.Revoke(quorum_id=message.quorum_id, now=message.now, reason=shorten(message.reason))
            down = pb.SessionDown(revoke=revoke)
        case QuorumFormed():
            down = pb.SessionDown(quorum_formed=pb.QuorumFormed(quorum=quorum_out(message.quorum)))
        case Retired():
            retired = pb.Retired(
                reason=shorten(message.reason),
                left=message.left,
                refused=message.refused,
                succeeded=message.succeeded,
                finished=message.finished,
            )
            down = pb.SessionDown(retired=retired)
        case Announce():
            down = pb.SessionDown(announce=pb.Announce(text=shorten(message.text)))
        case Probe():
            down = pb.SessionDown(probe=pb.Probe(members=map(_member_out, message.members)))
        case Prepare():
            down = pb.SessionDown(
                prepare=pb.Prepare(id=message.id, members=map(_member_out, message.members))
            )
        case LinkTest():
            members = map(_member_out, message.members)
            test = pb.LinkTest(id=message.id, members=members, build_factor=message.build_factor)
            down = pb.SessionDown(link_test=test)
        case EndLinkTest():
            down = pb.SessionDown(end_link_test=pb.EndLinkTest(id=message.id))
        case GiveUp():
            down = pb.SessionDown(give_up=pb.GiveUp(reason=shorten(message.reason)))
        case Order():
            down = pb.SessionDown(order=pb.Order(stop=message.stop))
        case SaveOrder():
            down = pb.SessionDown(save_order=pb.SaveOrder(id=message.id))
        case Ping():
            down = pb.SessionDown(ping=pb.Ping())
        case HeartbeatAnswer():
            down = pb.SessionDown(heartbeat=pb.Heartbeat())
        case Limits(timeouts, min_replicas):
            limits = pb.Limits(
                timeout_ms=timeouts.timeout_ms,
                outage_limit_ms=timeouts.outage_limit_ms,
                heartbeat_timeout_ms=timeouts.heartbeat_timeout_ms,
                min_replicas=min_replicas,
            )
            down = pb.SessionDown(limits=limits)
    return down.SerializeToString()


def decode_down(data: bytes) -> SessionDown:
    """Parse and check a message of the Lighthouse; raises WireError."""
    down = _parse(pb.SessionDown, data)
    match down.WhichOneof("body"):
        case "revoke":
            quorum_id = number_in(down.revoke.quorum_id, "revoke.quorum_id", least=1)
            return Revoke(quorum_id, down.revoke.now, _text(down.revoke.reason, "revoke.reason"))
        case "quorum_formed":
            if not down.quorum_formed.HasField("quorum"):
                raise WireError("quorum_formed.quorum is missing")
            return QuorumFormed(quorum_in(down.quorum_formed.quorum, "quorum_formed.quorum"))
        case "retired":
            return Retired(
                _text(down.retired.reason, "retired.reason"),
                down.retired.left,
                down.retired.refused,
                down.retired.succeeded,
                down.retired.finished,
            )
        case "announce":
            return Announce(_text(down.announce.text, "announce.text"))
        case "probe":
            return Probe(_members_in(down.probe.members, "probe.members"))
        case "prepare":
            return Prepare(
                number_in(down.prepare.id, "prepare.id", least=1),
                _members_in(down.prepare.members, "prepare.members"),
            )
        case "link_test":
            return LinkTest(
                number_in(down.link_test.id, "link_test.id", least=1),
                _members_in(down.link_test.members, "link_test.members"),
                number_in(down.link_test.build_factor, "link_test.build_factor", least=1),
            )
        case "end_link_test":
            return EndLinkTest(number_in(down.end_link_test.id, "end_link_test.id", least=1))
        case "give_up":
            return GiveUp(_text(down.give_up.reason, "give_up.reason"))
        case "order":
            return Order(down.order.stop)
        case "save_order":
            return SaveOrder(name_in(down.save_order.id, "save_order.id"))
        case "ping":
            return Ping()
        case "heartbeat":
            return HeartbeatAnswer()
        case "limits":
            return _limits_in(down.limits)
        case _:
            raise WireError("the Lighthouse sent an unknown message type: run the same version on both sides")


# --- quorum, also used by the store and the status ----------------------------------------------------------


def quorum_out(quorum: Quorum) -> pb.Quorum:
    """Convert a quorum to protobuf."""
    return pb.Quorum(
        id=quorum.id,
        members=map(_member_out, quorum.members),
        base=_head_out(quorum.base),
        reload=quorum.reload,
        reason=shorten(quorum.reason),
    )


def quorum_in(quorum: pb.Quorum, field: str = "quorum") -> Quorum:
    """Convert and validate a quorum from protobuf. Raises WireError."""
    members = _members_in(quorum.members, f"{field}.members")
    if len({m.name for m in members}) != len(members):
        raise WireError(f"{field}.members names a replica_id twice: every member needs its own")
    successors = {m.process.replica_id for m in members if m.successor}
    if successors and not successors <= {m.name for m in members if m.contributor}:
        raise WireError(f"{field}.members has a successor whose predecessor is not a holder")
    return Quorum(
        number_in(quorum.id, f"{field}.id", least=1),
        members,
        _head_in(quorum.base, f"{field}.base"),
        quorum.reload,
        _text(quorum.reason, f"{field}.reason"),
    )


def process_in(process: pb.Process, field: str = "process", *, any_incarnation: bool = False) -> Process:
    """Converts a received process. Its incarnation may be empty only with ``any_incarnation``.

    Raises:
        WireError: a name is not valid. The message refers to it by ``field``.
    """
    incarnation = process.incarnation
    if incarnation or not any_incarnation:
        incarnation = name_in(incarnation, f"{field}.incarnation")
    return Process(name_in(process.replica_id, f"{field}.replica_id"), incarnation)


def job_id_in(job_id: str) -> str:
    """Check a job_id; raises WireError."""
    return own_name_in(job_id, "job_id")


def shorten(text: str) -> str:
    """Truncate a message to ``MAX_TEXT_CHARS``."""
    return text if len(text) <= MAX_TEXT_CHARS else text[: MAX_TEXT_CHARS - 3] + "..."


# --- parts --------------------------------------------------------------------------------------------------


def _parse[M: Message](kind: Callable[[], M], data: bytes) -> M:
    message = kind()
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise WireError(f"a message is not a valid {type(message).__name__}: {error}") from error
    return message


def process_out(process: Process) -> pb.Process:
    """Convert a process to protobuf."""
    return pb.Process(replica_id=process.replica_id, incarnation=process.incarnation)


def _processes_in(processes: Sequence[pb.Process], field: str) -> tuple[Process, ...]:
    if len(processes) > MAX_MEMBERS:
        raise WireError(f"{field} has {len(processes)} entries, more than {MAX_MEMBERS}")
    return tuple(process_in(process, f"{field}[{i}]") for i, process in enumerate(processes))


def _member_out(member: Member) -> pb.Member:
    return pb.Member(
        process=process_out(member.process),
        address=member.address,
        contributor=member.contributor,
        successor=member.successor,
    )


def _members_in(members: Sequence[pb.Member], field: str) -> tuple[Member, ...]:
    if not 1 <= len(members) <= MAX_MEMBERS:
        raise WireError(f"{field} has {len(members)} entries: give 1 to {MAX_MEMBERS}")
    return tuple(
        Member(
            process_in(m.process, f"{field}[{i}].process"),
            _address(m.address, f"{field}[{i}].address"),
            m.contributor,
            m.successor,
        )
        for i, m in enumerate(members)
    )


def _head_out(head: Head) -> pb.Head:
    return pb.Head(step=head.step, quorum_id=head.quorum_id, digest=head.digest)


def _progress_out(progress: Progress) -> pb.Progress:
    return pb.Progress(
        step=progress.step,
        phase=progress.phase,
        counter=progress.counter,
        limit_ms=progress.limit_ms,
        ranks=progress.ranks,
    )


def position_out(position: Position) -> pb.Position:
    """Convert a position to protobuf."""
    voted = position.voted
    return pb.Position(
        fenced_id=position.fenced_id,
        head=_head_out(position.head),
        voted=pb.Vote(step=voted.step, quorum_id=voted.quorum_id) if voted is not None else None,
        in_sync=position.in_sync,
        disk_head=_head_out(position.disk_head) if position.disk_head is not None else None,
        progress=_progress_out(position.progress),
    )


def _hello_out(hello: Hello) -> pb.Hello:
    return pb.Hello(
        position=position_out(hello.position),
        address=hello.address,
        group_world_size=hello.group_world_size,
        quorum=quorum_out(hello.quorum) if hello.quorum is not None else None,
        protocol=hello.protocol,
        timeout_ms=hello.timeout_ms,
        predecessor=hello.predecessor,
        build_ahead_ms=hello.build_ahead_ms,
        identity=_identity_out(hello.identity) if hello.identity.traits else None,
        link_tests=_link_tests_out(hello.link_tests) if hello.link_tests is not None else None,
        starting_groups=hello.starting_groups,
    )


def _link_tests_out(info: LinkTestInfo) -> pb.LinkTestInfo:
    hosts = (host[:MAX_NAME_CHARS] for host in info.hosts[:MAX_HOSTS])
    return pb.LinkTestInfo(least_groups=info.least_groups, give_up_ms=info.give_up_ms, hosts=hosts)


def _link_tests_in(info: pb.LinkTestInfo) -> LinkTestInfo:
    field = "hello.link_tests"
    hosts = tuple(host and name_in(host, f"{field}.hosts") for host in info.hosts[:MAX_HOSTS])
    return LinkTestInfo(info.least_groups, number_in(info.give_up_ms, f"{field}.give_up_ms", least=1), hosts)


def _identity_out(identity: Identity) -> pb.Identity:
    return pb.Identity(
        traits=identity.traits,
        launch=identity.launch,
        attempt=identity.attempt,
        is_named=identity.is_named,
        command=identity.command,
    )


def _identity_in(identity: pb.Identity) -> Identity:
    field = "hello.identity"
    if len(identity.traits) > MAX_TRAITS:
        raise WireError(f"{field}.traits has {len(identity.traits)} entries, more than {MAX_TRAITS}")
    traits = {
        name_in(name, f"{field}.traits"): name_in(value, f"{field}.traits")
        for name, value in identity.traits.items()
    }
    launch = identity.launch and name_in(identity.launch, f"{field}.launch")
    command = identity.command and name_in(identity.command, f"{field}.command")
    return Identity(traits, launch, identity.attempt, identity.is_named, command)


def finish_in(finish: pb.Finish) -> Finish:
    """Convert and validate the report of a script that has succeeded."""
    return Finish(
        number_in(finish.step, "finish.step"), finish.writer and name_in(finish.writer, "finish.writer")
    )


def _limits_in(limits: pb.Limits) -> Limits:
    try:
        timeouts = Timeouts(limits.timeout_ms, limits.outage_limit_ms, limits.heartbeat_timeout_ms)
    except ValueError as error:
        raise WireError(f"limits.{error}") from error
    return Limits(timeouts, limits.min_replicas)


def _open_in(message: pb.Open) -> Open:
    if not message.HasField("hello"):
        raise WireError("open.hello is missing")
    hello = message.hello
    size = hello.group_world_size
    if not 1 <= size <= MAX_GROUP_WORLD_SIZE:
        raise WireError(f"hello.group_world_size is {size}: give 1 to {MAX_GROUP_WORLD_SIZE}")
    own_name_in(message.process.replica_id, "process.replica_id")
    return Open(
        job_id_in(message.job_id),
        process_in(message.process),
        number_in(message.session, "open.session"),
        Hello(
            _position_in(hello, "hello"),
            _address(hello.address, "hello.address"),
            size,
            quorum_in(hello.quorum, "hello.quorum") if hello.HasField("quorum") else None,
            hello.protocol,
            number_in(hello.timeout_ms, "hello.timeout_ms"),
            hello.predecessor and name_in(hello.predecessor, "hello.predecessor"),
            number_in(hello.build_ahead_ms, "hello.build_ahead_ms"),
            _identity_in(hello.identity),
            _link_tests_in(hello.link_tests) if hello.HasField("link_tests") else None,
            hello.starting_groups,
        ),
    )


def _head_in(head: pb.Head, field: str) -> Head:
    digest = head.digest
    if len(digest) > MAX_NAME_CHARS:
        raise WireError(f"{field}.digest has {len(digest)} characters, more than {MAX_NAME_CHARS}")
    return Head(
        number_in(head.step, f"{field}.step"), number_in(head.quorum_id, f"{field}.quorum_id"), digest
    )


def _progress_in(progress: pb.Progress, field: str) -> Progress:
    if len(progress.phase) > MAX_NAME_CHARS:
        raise WireError(f"{field}.phase has {len(progress.phase)} characters, more than {MAX_NAME_CHARS}")
    counter = number_in(progress.counter, f"{field}.counter")
    limit_ms = number_in(progress.limit_ms, f"{field}.limit_ms") if progress.limit_ms else 0
    ranks = tuple(progress.ranks[:MAX_NAMED_RANKS])
    return Progress(number_in(progress.step, f"{field}.step"), progress.phase, counter, limit_ms, ranks)


def _position_in(holder: pb.Hello | pb.QuorumRequest, field: str) -> Position:
    if not holder.HasField("position"):
        raise WireError(f"{field}.position is missing")
    position = holder.position
    field = f"{field}.position"
    voted = None
    if position.HasField("voted"):
        voted = Vote(
            number_in(position.voted.step, f"{field}.voted.step", least=1),
            number_in(position.voted.quorum_id, f"{field}.voted.quorum_id", least=1),
        )
    disk_head = None
    if position.HasField("disk_head"):
        disk_head = _head_in(position.disk_head, f"{field}.disk_head")
    return Position(
        number_in(position.fenced_id, f"{field}.fenced_id"),
        _head_in(position.head, f"{field}.head"),
        voted,
        position.in_sync,
        disk_head,
        _progress_in(position.progress, f"{field}.progress"),
    )


def number_in(value: int, field: str, least: int = 0) -> int:
    """Check a number; raises WireError."""
    if not least <= value <= MAX_NUMBER:
        raise WireError(f"{field} is {value}: give {least} to 2^63 - 1")
    return value


def name_in(value: str, field: str) -> str:
    """Check only a name's length and characters, since torchft's managers use arbitrary names. Raises WireError."""
    if not 0 < len(value) <= MAX_NAME_CHARS or _NAME.fullmatch(value) is None:
        raise WireError(
            f"{field} is {value[:40]!r}: give 1 to {MAX_NAME_CHARS} characters without control characters"
        )
    return value


def own_name_in(value: str, field: str) -> str:
    """Check a name of this protocol against ``NAME_RULE``. Raises WireError."""
    if not is_name(value):
        raise WireError(f"{field} is {value[:40]!r}: give {NAME_RULE}")
    return value


def _address(value: str, field: str) -> str:
    if not is_address(value):
        raise WireError(f"{field} is {value[:60]!r}: give host:port")
    return value


def _text(value: str, field: str) -> str:
    if len(value) > MAX_TEXT_CHARS:
        raise WireError(f"{field} has {len(value)} characters, more than {MAX_TEXT_CHARS}")
    return value
