from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class HostHello(_message.Message):
    __slots__ = ("host", "address", "session", "machine", "pid", "hostname", "instance", "run_file")
    HOST_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    HOSTNAME_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    RUN_FILE_FIELD_NUMBER: _ClassVar[int]
    host: str
    address: str
    session: str
    machine: str
    pid: int
    hostname: str
    instance: str
    run_file: str
    def __init__(self, host: _Optional[str] = ..., address: _Optional[str] = ..., session: _Optional[str] = ..., machine: _Optional[str] = ..., pid: _Optional[int] = ..., hostname: _Optional[str] = ..., instance: _Optional[str] = ..., run_file: _Optional[str] = ...) -> None: ...

class RankExit(_message.Message):
    __slots__ = ("rank", "status", "last_lines", "out_of_memory", "memory_limit_bytes")
    RANK_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    LAST_LINES_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_MEMORY_FIELD_NUMBER: _ClassVar[int]
    MEMORY_LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    rank: int
    status: int
    last_lines: _containers.RepeatedScalarFieldContainer[str]
    out_of_memory: bool
    memory_limit_bytes: int
    def __init__(self, rank: _Optional[int] = ..., status: _Optional[int] = ..., last_lines: _Optional[_Iterable[str]] = ..., out_of_memory: bool = ..., memory_limit_bytes: _Optional[int] = ...) -> None: ...

class IncarnationState(_message.Message):
    __slots__ = ("incarnation", "pids", "master_port", "forked", "ready", "exits", "over", "gone", "terminated", "moved_bytes", "stopped")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    PIDS_FIELD_NUMBER: _ClassVar[int]
    MASTER_PORT_FIELD_NUMBER: _ClassVar[int]
    FORKED_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    EXITS_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    TERMINATED_FIELD_NUMBER: _ClassVar[int]
    MOVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    STOPPED_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    pids: _containers.RepeatedScalarFieldContainer[int]
    master_port: int
    forked: bool
    ready: bool
    exits: _containers.RepeatedCompositeFieldContainer[RankExit]
    over: bool
    gone: bool
    terminated: bool
    moved_bytes: int
    stopped: bool
    def __init__(self, incarnation: _Optional[str] = ..., pids: _Optional[_Iterable[int]] = ..., master_port: _Optional[int] = ..., forked: bool = ..., ready: bool = ..., exits: _Optional[_Iterable[_Union[RankExit, _Mapping]]] = ..., over: bool = ..., gone: bool = ..., terminated: bool = ..., moved_bytes: _Optional[int] = ..., stopped: bool = ...) -> None: ...

class EventLine(_message.Message):
    __slots__ = ("log", "line")
    LOG_FIELD_NUMBER: _ClassVar[int]
    LINE_FIELD_NUMBER: _ClassVar[int]
    log: str
    line: bytes
    def __init__(self, log: _Optional[str] = ..., line: _Optional[bytes] = ...) -> None: ...

class CheckResult(_message.Message):
    __slots__ = ("check", "failure")
    CHECK_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    check: str
    failure: str
    def __init__(self, check: _Optional[str] = ..., failure: _Optional[str] = ...) -> None: ...

class HostReport(_message.Message):
    __slots__ = ("hello", "lines", "first_line", "incarnations", "all_incarnations", "sent_s", "checks")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    FIRST_LINE_FIELD_NUMBER: _ClassVar[int]
    INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    ALL_INCARNATIONS_FIELD_NUMBER: _ClassVar[int]
    SENT_S_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    hello: HostHello
    lines: _containers.RepeatedCompositeFieldContainer[EventLine]
    first_line: int
    incarnations: _containers.RepeatedCompositeFieldContainer[IncarnationState]
    all_incarnations: bool
    sent_s: float
    checks: _containers.RepeatedCompositeFieldContainer[CheckResult]
    def __init__(self, hello: _Optional[_Union[HostHello, _Mapping]] = ..., lines: _Optional[_Iterable[_Union[EventLine, _Mapping]]] = ..., first_line: _Optional[int] = ..., incarnations: _Optional[_Iterable[_Union[IncarnationState, _Mapping]]] = ..., all_incarnations: bool = ..., sent_s: _Optional[float] = ..., checks: _Optional[_Iterable[_Union[CheckResult, _Mapping]]] = ...) -> None: ...

class StartIncarnation(_message.Message):
    __slots__ = ("incarnation", "replica_index", "host_rank", "slot", "master_host", "master_port", "number", "predecessor", "dead_rank", "version", "canary", "replaces", "fault_step", "run_id")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    REPLICA_INDEX_FIELD_NUMBER: _ClassVar[int]
    HOST_RANK_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    MASTER_HOST_FIELD_NUMBER: _ClassVar[int]
    MASTER_PORT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PREDECESSOR_FIELD_NUMBER: _ClassVar[int]
    DEAD_RANK_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CANARY_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    FAULT_STEP_FIELD_NUMBER: _ClassVar[int]
    RUN_ID_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    replica_index: int
    host_rank: int
    slot: int
    master_host: str
    master_port: int
    number: int
    predecessor: str
    dead_rank: int
    version: int
    canary: bool
    replaces: str
    fault_step: int
    run_id: str
    def __init__(self, incarnation: _Optional[str] = ..., replica_index: _Optional[int] = ..., host_rank: _Optional[int] = ..., slot: _Optional[int] = ..., master_host: _Optional[str] = ..., master_port: _Optional[int] = ..., number: _Optional[int] = ..., predecessor: _Optional[str] = ..., dead_rank: _Optional[int] = ..., version: _Optional[int] = ..., canary: bool = ..., replaces: _Optional[str] = ..., fault_step: _Optional[int] = ..., run_id: _Optional[str] = ...) -> None: ...

class StartWorker(_message.Message):
    __slots__ = ("incarnation", "pool", "index", "slot", "number")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    POOL_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    pool: str
    index: int
    slot: int
    number: int
    def __init__(self, incarnation: _Optional[str] = ..., pool: _Optional[str] = ..., index: _Optional[int] = ..., slot: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class BeginIncarnation(_message.Message):
    __slots__ = ("incarnation", "number")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    number: int
    def __init__(self, incarnation: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...

class SignalIncarnation(_message.Message):
    __slots__ = ("incarnation", "signal", "rank")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    signal: str
    rank: int
    def __init__(self, incarnation: _Optional[str] = ..., signal: _Optional[str] = ..., rank: _Optional[int] = ...) -> None: ...

class InjectFault(_message.Message):
    __slots__ = ("incarnation", "action", "rank", "for_s", "factor")
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    RANK_FIELD_NUMBER: _ClassVar[int]
    FOR_S_FIELD_NUMBER: _ClassVar[int]
    FACTOR_FIELD_NUMBER: _ClassVar[int]
    incarnation: str
    action: str
    rank: int
    for_s: float
    factor: float
    def __init__(self, incarnation: _Optional[str] = ..., action: _Optional[str] = ..., rank: _Optional[int] = ..., for_s: _Optional[float] = ..., factor: _Optional[float] = ...) -> None: ...

class CheckHost(_message.Message):
    __slots__ = ("check", "host", "slot")
    CHECK_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    check: str
    host: str
    slot: int
    def __init__(self, check: _Optional[str] = ..., host: _Optional[str] = ..., slot: _Optional[int] = ...) -> None: ...

class CollectStacks(_message.Message):
    __slots__ = ("id", "host", "groups")
    class GroupsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    id: str
    host: str
    groups: _containers.ScalarMap[str, str]
    def __init__(self, id: _Optional[str] = ..., host: _Optional[str] = ..., groups: _Optional[_Mapping[str, str]] = ...) -> None: ...

class LauncherState(_message.Message):
    __slots__ = ("lighthouse", "calm", "lines_taken", "run_folder", "settings")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LIGHTHOUSE_FIELD_NUMBER: _ClassVar[int]
    CALM_FIELD_NUMBER: _ClassVar[int]
    LINES_TAKEN_FIELD_NUMBER: _ClassVar[int]
    RUN_FOLDER_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    lighthouse: str
    calm: bool
    lines_taken: int
    run_folder: str
    settings: _containers.ScalarMap[str, str]
    def __init__(self, lighthouse: _Optional[str] = ..., calm: bool = ..., lines_taken: _Optional[int] = ..., run_folder: _Optional[str] = ..., settings: _Optional[_Mapping[str, str]] = ...) -> None: ...

class HostOrder(_message.Message):
    __slots__ = ("start", "begin", "signal", "inject", "discard", "state", "leave", "check", "start_worker", "stacks", "measure")
    START_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    SIGNAL_FIELD_NUMBER: _ClassVar[int]
    INJECT_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    START_WORKER_FIELD_NUMBER: _ClassVar[int]
    STACKS_FIELD_NUMBER: _ClassVar[int]
    MEASURE_FIELD_NUMBER: _ClassVar[int]
    start: StartIncarnation
    begin: BeginIncarnation
    signal: SignalIncarnation
    inject: InjectFault
    discard: str
    state: LauncherState
    leave: str
    check: CheckHost
    start_worker: StartWorker
    stacks: CollectStacks
    measure: str
    def __init__(self, start: _Optional[_Union[StartIncarnation, _Mapping]] = ..., begin: _Optional[_Union[BeginIncarnation, _Mapping]] = ..., signal: _Optional[_Union[SignalIncarnation, _Mapping]] = ..., inject: _Optional[_Union[InjectFault, _Mapping]] = ..., discard: _Optional[str] = ..., state: _Optional[_Union[LauncherState, _Mapping]] = ..., leave: _Optional[str] = ..., check: _Optional[_Union[CheckHost, _Mapping]] = ..., start_worker: _Optional[_Union[StartWorker, _Mapping]] = ..., stacks: _Optional[_Union[CollectStacks, _Mapping]] = ..., measure: _Optional[str] = ...) -> None: ...
