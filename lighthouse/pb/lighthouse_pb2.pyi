from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ChallengeRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ChallengeReply(_message.Message):
    __slots__ = ("challenge", "protocol")
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    challenge: bytes
    protocol: int
    def __init__(self, challenge: _Optional[bytes] = ..., protocol: _Optional[int] = ...) -> None: ...

class Process(_message.Message):
    __slots__ = ("replica_id", "incarnation")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    incarnation: str
    def __init__(self, replica_id: _Optional[str] = ..., incarnation: _Optional[str] = ...) -> None: ...

class Head(_message.Message):
    __slots__ = ("step", "quorum_id", "digest")
    STEP_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    step: int
    quorum_id: int
    digest: str
    def __init__(self, step: _Optional[int] = ..., quorum_id: _Optional[int] = ..., digest: _Optional[str] = ...) -> None: ...

class Vote(_message.Message):
    __slots__ = ("step", "quorum_id")
    STEP_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    step: int
    quorum_id: int
    def __init__(self, step: _Optional[int] = ..., quorum_id: _Optional[int] = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("process", "address", "contributor", "successor")
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTOR_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    process: Process
    address: str
    contributor: bool
    successor: bool
    def __init__(self, process: _Optional[_Union[Process, _Mapping]] = ..., address: _Optional[str] = ..., contributor: bool = ..., successor: bool = ...) -> None: ...

class Quorum(_message.Message):
    __slots__ = ("id", "members", "base", "reload", "reason")
    ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    RELOAD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    id: int
    members: _containers.RepeatedCompositeFieldContainer[Member]
    base: Head
    reload: bool
    reason: str
    def __init__(self, id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., base: _Optional[_Union[Head, _Mapping]] = ..., reload: bool = ..., reason: _Optional[str] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("step", "phase", "counter", "limit_ms", "ranks")
    STEP_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    step: int
    phase: str
    counter: int
    limit_ms: int
    ranks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, step: _Optional[int] = ..., phase: _Optional[str] = ..., counter: _Optional[int] = ..., limit_ms: _Optional[int] = ..., ranks: _Optional[_Iterable[int]] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("fenced_id", "head", "voted", "in_sync", "disk_head", "progress")
    FENCED_ID_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    VOTED_FIELD_NUMBER: _ClassVar[int]
    IN_SYNC_FIELD_NUMBER: _ClassVar[int]
    DISK_HEAD_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    fenced_id: int
    head: Head
    voted: Vote
    in_sync: bool
    disk_head: Head
    progress: Progress
    def __init__(self, fenced_id: _Optional[int] = ..., head: _Optional[_Union[Head, _Mapping]] = ..., voted: _Optional[_Union[Vote, _Mapping]] = ..., in_sync: bool = ..., disk_head: _Optional[_Union[Head, _Mapping]] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ...) -> None: ...

class Identity(_message.Message):
    __slots__ = ("traits", "launch", "attempt", "is_named", "command")
    class TraitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TRAITS_FIELD_NUMBER: _ClassVar[int]
    LAUNCH_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    IS_NAMED_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    traits: _containers.ScalarMap[str, str]
    launch: str
    attempt: int
    is_named: bool
    command: str
    def __init__(self, traits: _Optional[_Mapping[str, str]] = ..., launch: _Optional[str] = ..., attempt: _Optional[int] = ..., is_named: bool = ..., command: _Optional[str] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("position", "address", "group_world_size", "quorum", "protocol", "timeout_ms", "predecessor", "build_ahead_ms", "identity", "link_tests", "starting_groups")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    GROUP_WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    PREDECESSOR_FIELD_NUMBER: _ClassVar[int]
    BUILD_AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    LINK_TESTS_FIELD_NUMBER: _ClassVar[int]
    STARTING_GROUPS_FIELD_NUMBER: _ClassVar[int]
    position: Position
    address: str
    group_world_size: int
    quorum: Quorum
    protocol: int
    timeout_ms: int
    predecessor: str
    build_ahead_ms: int
    identity: Identity
    link_tests: LinkTestInfo
    starting_groups: int
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., address: _Optional[str] = ..., group_world_size: _Optional[int] = ..., quorum: _Optional[_Union[Quorum, _Mapping]] = ..., protocol: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., predecessor: _Optional[str] = ..., build_ahead_ms: _Optional[int] = ..., identity: _Optional[_Union[Identity, _Mapping]] = ..., link_tests: _Optional[_Union[LinkTestInfo, _Mapping]] = ..., starting_groups: _Optional[int] = ...) -> None: ...

class LinkTestInfo(_message.Message):
    __slots__ = ("least_groups", "give_up_ms", "hosts")
    LEAST_GROUPS_FIELD_NUMBER: _ClassVar[int]
    GIVE_UP_MS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    least_groups: int
    give_up_ms: int
    hosts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, least_groups: _Optional[int] = ..., give_up_ms: _Optional[int] = ..., hosts: _Optional[_Iterable[str]] = ...) -> None: ...

class QuorumRequest(_message.Message):
    __slots__ = ("position", "leaving", "least_groups")
    POSITION_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    LEAST_GROUPS_FIELD_NUMBER: _ClassVar[int]
    position: Position
    leaving: bool
    least_groups: int
    def __init__(self, position: _Optional[_Union[Position, _Mapping]] = ..., leaving: bool = ..., least_groups: _Optional[int] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("progress", "quiet")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    QUIET_FIELD_NUMBER: _ClassVar[int]
    progress: Progress
    quiet: bool
    def __init__(self, progress: _Optional[_Union[Progress, _Mapping]] = ..., quiet: bool = ...) -> None: ...

class Fault(_message.Message):
    __slots__ = ("quorum_id", "peer", "reason", "in_communicator", "may_be_slow")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IN_COMMUNICATOR_FIELD_NUMBER: _ClassVar[int]
    MAY_BE_SLOW_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    peer: str
    reason: str
    in_communicator: bool
    may_be_slow: bool
    def __init__(self, quorum_id: _Optional[int] = ..., peer: _Optional[str] = ..., reason: _Optional[str] = ..., in_communicator: bool = ..., may_be_slow: bool = ...) -> None: ...

class Open(_message.Message):
    __slots__ = ("job_id", "process", "session", "hello")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    process: Process
    session: int
    hello: Hello
    def __init__(self, job_id: _Optional[str] = ..., process: _Optional[_Union[Process, _Mapping]] = ..., session: _Optional[int] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ...) -> None: ...

class Pong(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Events(_message.Message):
    __slots__ = ("first_line", "lines", "group_ranks", "sent_s")
    FIRST_LINE_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    GROUP_RANKS_FIELD_NUMBER: _ClassVar[int]
    SENT_S_FIELD_NUMBER: _ClassVar[int]
    first_line: int
    lines: _containers.RepeatedScalarFieldContainer[bytes]
    group_ranks: _containers.RepeatedScalarFieldContainer[int]
    sent_s: float
    def __init__(self, first_line: _Optional[int] = ..., lines: _Optional[_Iterable[bytes]] = ..., group_ranks: _Optional[_Iterable[int]] = ..., sent_s: _Optional[float] = ...) -> None: ...

class Probed(_message.Message):
    __slots__ = ("reached", "unreached")
    REACHED_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_FIELD_NUMBER: _ClassVar[int]
    reached: _containers.RepeatedCompositeFieldContainer[Process]
    unreached: _containers.RepeatedCompositeFieldContainer[Process]
    def __init__(self, reached: _Optional[_Iterable[_Union[Process, _Mapping]]] = ..., unreached: _Optional[_Iterable[_Union[Process, _Mapping]]] = ...) -> None: ...

class Prepared(_message.Message):
    __slots__ = ("id", "failure")
    ID_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    id: int
    failure: str
    def __init__(self, id: _Optional[int] = ..., failure: _Optional[str] = ...) -> None: ...

class LinkTested(_message.Message):
    __slots__ = ("id", "failure", "ranks")
    ID_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    id: int
    failure: str
    ranks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, id: _Optional[int] = ..., failure: _Optional[str] = ..., ranks: _Optional[_Iterable[int]] = ...) -> None: ...

class SessionUp(_message.Message):
    __slots__ = ("open", "quorum_request", "heartbeat", "fault", "pong", "events", "probed", "prepared", "link_tested")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    QUORUM_REQUEST_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    PONG_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    PROBED_FIELD_NUMBER: _ClassVar[int]
    PREPARED_FIELD_NUMBER: _ClassVar[int]
    LINK_TESTED_FIELD_NUMBER: _ClassVar[int]
    open: Open
    quorum_request: QuorumRequest
    heartbeat: Heartbeat
    fault: Fault
    pong: Pong
    events: Events
    probed: Probed
    prepared: Prepared
    link_tested: LinkTested
    def __init__(self, open: _Optional[_Union[Open, _Mapping]] = ..., quorum_request: _Optional[_Union[QuorumRequest, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., fault: _Optional[_Union[Fault, _Mapping]] = ..., pong: _Optional[_Union[Pong, _Mapping]] = ..., events: _Optional[_Union[Events, _Mapping]] = ..., probed: _Optional[_Union[Probed, _Mapping]] = ..., prepared: _Optional[_Union[Prepared, _Mapping]] = ..., link_tested: _Optional[_Union[LinkTested, _Mapping]] = ...) -> None: ...

class Revoke(_message.Message):
    __slots__ = ("quorum_id", "now", "reason")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    NOW_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    now: bool
    reason: str
    def __init__(self, quorum_id: _Optional[int] = ..., now: bool = ..., reason: _Optional[str] = ...) -> None: ...

class QuorumFormed(_message.Message):
    __slots__ = ("quorum",)
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    quorum: Quorum
    def __init__(self, quorum: _Optional[_Union[Quorum, _Mapping]] = ...) -> None: ...

class Retired(_message.Message):
    __slots__ = ("reason", "left", "refused", "succeeded", "finished")
    REASON_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    reason: str
    left: bool
    refused: bool
    succeeded: bool
    finished: bool
    def __init__(self, reason: _Optional[str] = ..., left: bool = ..., refused: bool = ..., succeeded: bool = ..., finished: bool = ...) -> None: ...

class Announce(_message.Message):
    __slots__ = ("text", "reservation")
    TEXT_FIELD_NUMBER: _ClassVar[int]
    RESERVATION_FIELD_NUMBER: _ClassVar[int]
    text: str
    reservation: str
    def __init__(self, text: _Optional[str] = ..., reservation: _Optional[str] = ...) -> None: ...

class Ping(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Limits(_message.Message):
    __slots__ = ("timeout_ms", "outage_limit_ms", "heartbeat_timeout_ms", "min_replicas")
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    MIN_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    timeout_ms: int
    outage_limit_ms: int
    heartbeat_timeout_ms: int
    min_replicas: int
    def __init__(self, timeout_ms: _Optional[int] = ..., outage_limit_ms: _Optional[int] = ..., heartbeat_timeout_ms: _Optional[int] = ..., min_replicas: _Optional[int] = ...) -> None: ...

class Order(_message.Message):
    __slots__ = ("stop",)
    STOP_FIELD_NUMBER: _ClassVar[int]
    stop: bool
    def __init__(self, stop: bool = ...) -> None: ...

class SaveOrder(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: str
    def __init__(self, id: _Optional[str] = ...) -> None: ...

class Probe(_message.Message):
    __slots__ = ("members",)
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    def __init__(self, members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("id", "members")
    ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    id: int
    members: _containers.RepeatedCompositeFieldContainer[Member]
    def __init__(self, id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ...) -> None: ...

class LinkTest(_message.Message):
    __slots__ = ("id", "members", "build_factor")
    ID_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    BUILD_FACTOR_FIELD_NUMBER: _ClassVar[int]
    id: int
    members: _containers.RepeatedCompositeFieldContainer[Member]
    build_factor: int
    def __init__(self, id: _Optional[int] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., build_factor: _Optional[int] = ...) -> None: ...

class EndLinkTest(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class GiveUp(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class SessionDown(_message.Message):
    __slots__ = ("revoke", "quorum_formed", "retired", "announce", "ping", "heartbeat", "limits", "order", "probe", "prepare", "link_test", "end_link_test", "give_up", "save_order")
    REVOKE_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FORMED_FIELD_NUMBER: _ClassVar[int]
    RETIRED_FIELD_NUMBER: _ClassVar[int]
    ANNOUNCE_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    LINK_TEST_FIELD_NUMBER: _ClassVar[int]
    END_LINK_TEST_FIELD_NUMBER: _ClassVar[int]
    GIVE_UP_FIELD_NUMBER: _ClassVar[int]
    SAVE_ORDER_FIELD_NUMBER: _ClassVar[int]
    revoke: Revoke
    quorum_formed: QuorumFormed
    retired: Retired
    announce: Announce
    ping: Ping
    heartbeat: Heartbeat
    limits: Limits
    order: Order
    probe: Probe
    prepare: Prepare
    link_test: LinkTest
    end_link_test: EndLinkTest
    give_up: GiveUp
    save_order: SaveOrder
    def __init__(self, revoke: _Optional[_Union[Revoke, _Mapping]] = ..., quorum_formed: _Optional[_Union[QuorumFormed, _Mapping]] = ..., retired: _Optional[_Union[Retired, _Mapping]] = ..., announce: _Optional[_Union[Announce, _Mapping]] = ..., ping: _Optional[_Union[Ping, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., limits: _Optional[_Union[Limits, _Mapping]] = ..., order: _Optional[_Union[Order, _Mapping]] = ..., probe: _Optional[_Union[Probe, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., link_test: _Optional[_Union[LinkTest, _Mapping]] = ..., end_link_test: _Optional[_Union[EndLinkTest, _Mapping]] = ..., give_up: _Optional[_Union[GiveUp, _Mapping]] = ..., save_order: _Optional[_Union[SaveOrder, _Mapping]] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("jobs", "http_port", "instance")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    HTTP_PORT_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[JobStatus]
    http_port: int
    instance: str
    def __init__(self, jobs: _Optional[_Iterable[_Union[JobStatus, _Mapping]]] = ..., http_port: _Optional[int] = ..., instance: _Optional[str] = ...) -> None: ...

class JobStatus(_message.Message):
    __slots__ = ("job_id", "epoch", "quorum", "round", "waiting", "peers", "story", "readers", "late", "suspects")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    STORY_FIELD_NUMBER: _ClassVar[int]
    READERS_FIELD_NUMBER: _ClassVar[int]
    LATE_FIELD_NUMBER: _ClassVar[int]
    SUSPECTS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    epoch: int
    quorum: Quorum
    round: str
    waiting: str
    peers: _containers.RepeatedCompositeFieldContainer[PeerStatus]
    story: _containers.RepeatedScalarFieldContainer[str]
    readers: _containers.RepeatedCompositeFieldContainer[ReaderStatus]
    late: _containers.RepeatedScalarFieldContainer[str]
    suspects: _containers.RepeatedCompositeFieldContainer[SuspectStatus]
    def __init__(self, job_id: _Optional[str] = ..., epoch: _Optional[int] = ..., quorum: _Optional[_Union[Quorum, _Mapping]] = ..., round: _Optional[str] = ..., waiting: _Optional[str] = ..., peers: _Optional[_Iterable[_Union[PeerStatus, _Mapping]]] = ..., story: _Optional[_Iterable[str]] = ..., readers: _Optional[_Iterable[_Union[ReaderStatus, _Mapping]]] = ..., late: _Optional[_Iterable[str]] = ..., suspects: _Optional[_Iterable[_Union[SuspectStatus, _Mapping]]] = ...) -> None: ...

class SuspectStatus(_message.Message):
    __slots__ = ("replica_id", "text", "event")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    EVENT_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    text: str
    event: str
    def __init__(self, replica_id: _Optional[str] = ..., text: _Optional[str] = ..., event: _Optional[str] = ...) -> None: ...

class PeerStatus(_message.Message):
    __slots__ = ("process", "connected", "asked", "state", "position", "address", "silent_ms")
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    ASKED_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    process: Process
    connected: bool
    asked: bool
    state: str
    position: Position
    address: str
    silent_ms: int
    def __init__(self, process: _Optional[_Union[Process, _Mapping]] = ..., connected: bool = ..., asked: bool = ..., state: _Optional[str] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., address: _Optional[str] = ..., silent_ms: _Optional[int] = ...) -> None: ...

class ReportExitRequest(_message.Message):
    __slots__ = ("job_id", "process", "finish")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    FINISH_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    process: Process
    finish: Finish
    def __init__(self, job_id: _Optional[str] = ..., process: _Optional[_Union[Process, _Mapping]] = ..., finish: _Optional[_Union[Finish, _Mapping]] = ...) -> None: ...

class Finish(_message.Message):
    __slots__ = ("step", "writer")
    STEP_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    step: int
    writer: str
    def __init__(self, step: _Optional[int] = ..., writer: _Optional[str] = ...) -> None: ...

class ReportExitReply(_message.Message):
    __slots__ = ("known",)
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    known: bool
    def __init__(self, known: bool = ...) -> None: ...

class TellRequest(_message.Message):
    __slots__ = ("job_id", "events", "process", "takes_orders", "repeated")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    TAKES_ORDERS_FIELD_NUMBER: _ClassVar[int]
    REPEATED_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    events: Events
    process: Process
    takes_orders: bool
    repeated: Events
    def __init__(self, job_id: _Optional[str] = ..., events: _Optional[_Union[Events, _Mapping]] = ..., process: _Optional[_Union[Process, _Mapping]] = ..., takes_orders: bool = ..., repeated: _Optional[_Union[Events, _Mapping]] = ...) -> None: ...

class ScaleOrder(_message.Message):
    __slots__ = ("id", "replicas", "stacks", "drain")
    ID_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    STACKS_FIELD_NUMBER: _ClassVar[int]
    DRAIN_FIELD_NUMBER: _ClassVar[int]
    id: str
    replicas: int
    stacks: bool
    drain: str
    def __init__(self, id: _Optional[str] = ..., replicas: _Optional[int] = ..., stacks: bool = ..., drain: _Optional[str] = ...) -> None: ...

class TellReply(_message.Message):
    __slots__ = ("orders",)
    ORDERS_FIELD_NUMBER: _ClassVar[int]
    orders: _containers.RepeatedCompositeFieldContainer[ScaleOrder]
    def __init__(self, orders: _Optional[_Iterable[_Union[ScaleOrder, _Mapping]]] = ...) -> None: ...

class ReportReply(_message.Message):
    __slots__ = ("deflated_json",)
    DEFLATED_JSON_FIELD_NUMBER: _ClassVar[int]
    deflated_json: bytes
    def __init__(self, deflated_json: _Optional[bytes] = ...) -> None: ...

class ActRequest(_message.Message):
    __slots__ = ("job_id", "action", "replica_id", "replicas", "order")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    ORDER_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    action: str
    replica_id: str
    replicas: int
    order: str
    def __init__(self, job_id: _Optional[str] = ..., action: _Optional[str] = ..., replica_id: _Optional[str] = ..., replicas: _Optional[int] = ..., order: _Optional[str] = ...) -> None: ...

class ActReply(_message.Message):
    __slots__ = ("sentence", "is_open", "has_failed", "progress")
    SENTENCE_FIELD_NUMBER: _ClassVar[int]
    IS_OPEN_FIELD_NUMBER: _ClassVar[int]
    HAS_FAILED_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    sentence: str
    is_open: bool
    has_failed: bool
    progress: int
    def __init__(self, sentence: _Optional[str] = ..., is_open: bool = ..., has_failed: bool = ..., progress: _Optional[int] = ...) -> None: ...

class WeightsRequest(_message.Message):
    __slots__ = ("job_id", "name", "address", "leaving", "learner", "reader")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    LEARNER_FIELD_NUMBER: _ClassVar[int]
    READER_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    name: str
    address: str
    leaving: bool
    learner: WeightsLearner
    reader: WeightsReader
    def __init__(self, job_id: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., leaving: bool = ..., learner: _Optional[_Union[WeightsLearner, _Mapping]] = ..., reader: _Optional[_Union[WeightsReader, _Mapping]] = ...) -> None: ...

class WeightsHeld(_message.Message):
    __slots__ = ("head", "digest", "age_ms", "first_quorum_id")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    FIRST_QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    head: Head
    digest: str
    age_ms: int
    first_quorum_id: int
    def __init__(self, head: _Optional[_Union[Head, _Mapping]] = ..., digest: _Optional[str] = ..., age_ms: _Optional[int] = ..., first_quorum_id: _Optional[int] = ...) -> None: ...

class WeightsLearner(_message.Message):
    __slots__ = ("replica_id", "group_rank", "group_world_size", "parts")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    GROUP_WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    group_rank: int
    group_world_size: int
    parts: _containers.RepeatedCompositeFieldContainer[WeightsHeld]
    def __init__(self, replica_id: _Optional[str] = ..., group_rank: _Optional[int] = ..., group_world_size: _Optional[int] = ..., parts: _Optional[_Iterable[_Union[WeightsHeld, _Mapping]]] = ...) -> None: ...

class WeightsReader(_message.Message):
    __slots__ = ("id", "worker", "version", "query")
    ID_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    QUERY_FIELD_NUMBER: _ClassVar[int]
    id: str
    worker: str
    version: WeightsHeld
    query: WeightsQuery
    def __init__(self, id: _Optional[str] = ..., worker: _Optional[str] = ..., version: _Optional[_Union[WeightsHeld, _Mapping]] = ..., query: _Optional[_Union[WeightsQuery, _Mapping]] = ...) -> None: ...

class WeightsQuery(_message.Message):
    __slots__ = ("at_least", "wait_ms", "direct", "failed")
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    DIRECT_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    at_least: int
    wait_ms: int
    direct: bool
    failed: _containers.RepeatedCompositeFieldContainer[WeightsSource]
    def __init__(self, at_least: _Optional[int] = ..., wait_ms: _Optional[int] = ..., direct: bool = ..., failed: _Optional[_Iterable[_Union[WeightsSource, _Mapping]]] = ...) -> None: ...

class WeightsSource(_message.Message):
    __slots__ = ("address", "digest")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    address: str
    digest: str
    def __init__(self, address: _Optional[str] = ..., digest: _Optional[str] = ...) -> None: ...

class WeightsReply(_message.Message):
    __slots__ = ("head", "age_ms", "digests", "learners", "readers", "first_quorum_id")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    READERS_FIELD_NUMBER: _ClassVar[int]
    FIRST_QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    head: Head
    age_ms: int
    digests: _containers.RepeatedScalarFieldContainer[str]
    learners: _containers.RepeatedCompositeFieldContainer[WeightsSource]
    readers: _containers.RepeatedScalarFieldContainer[str]
    first_quorum_id: int
    def __init__(self, head: _Optional[_Union[Head, _Mapping]] = ..., age_ms: _Optional[int] = ..., digests: _Optional[_Iterable[str]] = ..., learners: _Optional[_Iterable[_Union[WeightsSource, _Mapping]]] = ..., readers: _Optional[_Iterable[str]] = ..., first_quorum_id: _Optional[int] = ...) -> None: ...

class ReaderStatus(_message.Message):
    __slots__ = ("worker", "name", "head", "digest", "age_ms", "steps_behind", "silent_ms")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    AGE_MS_FIELD_NUMBER: _ClassVar[int]
    STEPS_BEHIND_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    worker: str
    name: str
    head: Head
    digest: str
    age_ms: int
    steps_behind: int
    silent_ms: int
    def __init__(self, worker: _Optional[str] = ..., name: _Optional[str] = ..., head: _Optional[_Union[Head, _Mapping]] = ..., digest: _Optional[str] = ..., age_ms: _Optional[int] = ..., steps_behind: _Optional[int] = ..., silent_ms: _Optional[int] = ...) -> None: ...

class BoardRequest(_message.Message):
    __slots__ = ("job_id", "process", "head", "committed", "writer", "term", "members", "barriers", "reached", "written", "failed", "waits_for", "leaving", "work", "parts", "results", "texts", "digests")
    class ResultsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class TextsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    class DigestsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: SaveDigests
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[SaveDigests, _Mapping]] = ...) -> None: ...
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    BARRIERS_FIELD_NUMBER: _ClassVar[int]
    REACHED_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    FAILED_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    process: Process
    head: Head
    committed: bool
    writer: str
    term: int
    members: _containers.RepeatedScalarFieldContainer[str]
    barriers: int
    reached: _containers.RepeatedScalarFieldContainer[str]
    written: _containers.RepeatedScalarFieldContainer[str]
    failed: _containers.RepeatedScalarFieldContainer[str]
    waits_for: str
    leaving: bool
    work: str
    parts: int
    results: _containers.ScalarMap[int, float]
    texts: _containers.ScalarMap[int, str]
    digests: _containers.MessageMap[str, SaveDigests]
    def __init__(self, job_id: _Optional[str] = ..., process: _Optional[_Union[Process, _Mapping]] = ..., head: _Optional[_Union[Head, _Mapping]] = ..., committed: bool = ..., writer: _Optional[str] = ..., term: _Optional[int] = ..., members: _Optional[_Iterable[str]] = ..., barriers: _Optional[int] = ..., reached: _Optional[_Iterable[str]] = ..., written: _Optional[_Iterable[str]] = ..., failed: _Optional[_Iterable[str]] = ..., waits_for: _Optional[str] = ..., leaving: bool = ..., work: _Optional[str] = ..., parts: _Optional[int] = ..., results: _Optional[_Mapping[int, float]] = ..., texts: _Optional[_Mapping[int, str]] = ..., digests: _Optional[_Mapping[str, SaveDigests]] = ...) -> None: ...

class SaveDigests(_message.Message):
    __slots__ = ("layout", "steady", "whole")
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    STEADY_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    layout: int
    steady: int
    whole: int
    def __init__(self, layout: _Optional[int] = ..., steady: _Optional[int] = ..., whole: _Optional[int] = ...) -> None: ...

class BoardReply(_message.Message):
    __slots__ = ("verdict", "writer", "term", "previous", "complete", "awaited", "part", "results", "texts", "agreement")
    class ResultsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class TextsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: str
        def __init__(self, key: _Optional[int] = ..., value: _Optional[str] = ...) -> None: ...
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    WRITER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    TEXTS_FIELD_NUMBER: _ClassVar[int]
    AGREEMENT_FIELD_NUMBER: _ClassVar[int]
    verdict: str
    writer: str
    term: int
    previous: str
    complete: bool
    awaited: _containers.RepeatedScalarFieldContainer[str]
    part: int
    results: _containers.ScalarMap[int, float]
    texts: _containers.ScalarMap[int, str]
    agreement: str
    def __init__(self, verdict: _Optional[str] = ..., writer: _Optional[str] = ..., term: _Optional[int] = ..., previous: _Optional[str] = ..., complete: bool = ..., awaited: _Optional[_Iterable[str]] = ..., part: _Optional[int] = ..., results: _Optional[_Mapping[int, float]] = ..., texts: _Optional[_Mapping[int, str]] = ..., agreement: _Optional[str] = ...) -> None: ...
