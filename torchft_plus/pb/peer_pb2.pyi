from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class PeerHead(_message.Message):
    __slots__ = ("step", "quorum_id", "digest")
    STEP_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    step: int
    quorum_id: int
    digest: str
    def __init__(self, step: _Optional[int] = ..., quorum_id: _Optional[int] = ..., digest: _Optional[str] = ...) -> None: ...

class PeerFrame(_message.Message):
    __slots__ = ("hello", "block", "vote", "fenced", "waiting", "rendezvous", "hellos", "tally", "progress", "moving", "origin")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    VOTE_FIELD_NUMBER: _ClassVar[int]
    FENCED_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    RENDEZVOUS_FIELD_NUMBER: _ClassVar[int]
    HELLOS_FIELD_NUMBER: _ClassVar[int]
    TALLY_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    hello: PeerHello
    block: ControlBlock
    vote: PeerVote
    fenced: PeerFenced
    waiting: PeerWaiting
    rendezvous: RendezvousValue
    hellos: PeerHellos
    tally: PeerTally
    progress: PeerProgress
    moving: PeerMoving
    origin: int
    def __init__(self, hello: _Optional[_Union[PeerHello, _Mapping]] = ..., block: _Optional[_Union[ControlBlock, _Mapping]] = ..., vote: _Optional[_Union[PeerVote, _Mapping]] = ..., fenced: _Optional[_Union[PeerFenced, _Mapping]] = ..., waiting: _Optional[_Union[PeerWaiting, _Mapping]] = ..., rendezvous: _Optional[_Union[RendezvousValue, _Mapping]] = ..., hellos: _Optional[_Union[PeerHellos, _Mapping]] = ..., tally: _Optional[_Union[PeerTally, _Mapping]] = ..., progress: _Optional[_Union[PeerProgress, _Mapping]] = ..., moving: _Optional[_Union[PeerMoving, _Mapping]] = ..., origin: _Optional[int] = ...) -> None: ...

class PeerHellos(_message.Message):
    __slots__ = ("by_rank",)
    class ByRankEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: PeerHello
        def __init__(self, key: _Optional[int] = ..., value: _Optional[_Union[PeerHello, _Mapping]] = ...) -> None: ...
    BY_RANK_FIELD_NUMBER: _ClassVar[int]
    by_rank: _containers.MessageMap[int, PeerHello]
    def __init__(self, by_rank: _Optional[_Mapping[int, PeerHello]] = ...) -> None: ...

class PeerTally(_message.Message):
    __slots__ = ("step", "round", "cohorts")
    class Cohort(_message.Message):
        __slots__ = ("common", "total", "own")
        COMMON_FIELD_NUMBER: _ClassVar[int]
        TOTAL_FIELD_NUMBER: _ClassVar[int]
        OWN_FIELD_NUMBER: _ClassVar[int]
        common: bytes
        total: ControlBlock
        own: bytes
        def __init__(self, common: _Optional[bytes] = ..., total: _Optional[_Union[ControlBlock, _Mapping]] = ..., own: _Optional[bytes] = ...) -> None: ...
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    COHORTS_FIELD_NUMBER: _ClassVar[int]
    step: int
    round: int
    cohorts: _containers.RepeatedCompositeFieldContainer[PeerTally.Cohort]
    def __init__(self, step: _Optional[int] = ..., round: _Optional[int] = ..., cohorts: _Optional[_Iterable[_Union[PeerTally.Cohort, _Mapping]]] = ...) -> None: ...

class PeerProgress(_message.Message):
    __slots__ = ("step", "round", "yes", "watched", "posted", "working")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    YES_FIELD_NUMBER: _ClassVar[int]
    WATCHED_FIELD_NUMBER: _ClassVar[int]
    POSTED_FIELD_NUMBER: _ClassVar[int]
    WORKING_FIELD_NUMBER: _ClassVar[int]
    step: int
    round: int
    yes: bytes
    watched: bool
    posted: bytes
    working: bytes
    def __init__(self, step: _Optional[int] = ..., round: _Optional[int] = ..., yes: _Optional[bytes] = ..., watched: bool = ..., posted: _Optional[bytes] = ..., working: _Optional[bytes] = ...) -> None: ...

class PeerHello(_message.Message):
    __slots__ = ("job_id", "quorum_id", "replica_id", "incarnation", "state_addresses", "layout_digest", "weight", "exact_recovery", "awaits_trial", "prepared_id", "grown_build_ms", "missed_steps", "carrier", "shards", "waits")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STATE_ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_DIGEST_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    EXACT_RECOVERY_FIELD_NUMBER: _ClassVar[int]
    AWAITS_TRIAL_FIELD_NUMBER: _ClassVar[int]
    PREPARED_ID_FIELD_NUMBER: _ClassVar[int]
    GROWN_BUILD_MS_FIELD_NUMBER: _ClassVar[int]
    MISSED_STEPS_FIELD_NUMBER: _ClassVar[int]
    CARRIER_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    quorum_id: int
    replica_id: str
    incarnation: str
    state_addresses: _containers.RepeatedScalarFieldContainer[str]
    layout_digest: str
    weight: float
    exact_recovery: bool
    awaits_trial: bool
    prepared_id: int
    grown_build_ms: int
    missed_steps: int
    carrier: CarrierOffer
    shards: _containers.RepeatedScalarFieldContainer[int]
    waits: bool
    def __init__(self, job_id: _Optional[str] = ..., quorum_id: _Optional[int] = ..., replica_id: _Optional[str] = ..., incarnation: _Optional[str] = ..., state_addresses: _Optional[_Iterable[str]] = ..., layout_digest: _Optional[str] = ..., weight: _Optional[float] = ..., exact_recovery: bool = ..., awaits_trial: bool = ..., prepared_id: _Optional[int] = ..., grown_build_ms: _Optional[int] = ..., missed_steps: _Optional[int] = ..., carrier: _Optional[_Union[CarrierOffer, _Mapping]] = ..., shards: _Optional[_Iterable[int]] = ..., waits: bool = ...) -> None: ...

class CarrierOffer(_message.Message):
    __slots__ = ("obstacle", "copy_room", "receives")
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    COPY_ROOM_FIELD_NUMBER: _ClassVar[int]
    RECEIVES_FIELD_NUMBER: _ClassVar[int]
    obstacle: str
    copy_room: float
    receives: bool
    def __init__(self, obstacle: _Optional[str] = ..., copy_room: _Optional[float] = ..., receives: bool = ...) -> None: ...

class SliceDigest(_message.Message):
    __slots__ = ("step", "quorum_id", "slice", "slices", "layout", "digest", "filled")
    STEP_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    SLICE_FIELD_NUMBER: _ClassVar[int]
    SLICES_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    FILLED_FIELD_NUMBER: _ClassVar[int]
    step: int
    quorum_id: int
    slice: int
    slices: int
    layout: int
    digest: int
    filled: int
    def __init__(self, step: _Optional[int] = ..., quorum_id: _Optional[int] = ..., slice: _Optional[int] = ..., slices: _Optional[int] = ..., layout: _Optional[int] = ..., digest: _Optional[int] = ..., filled: _Optional[int] = ...) -> None: ...

class RankEvidence(_message.Message):
    __slots__ = ("digests", "options", "names", "parts", "option_values", "moved")
    class OptionValuesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    OPTIONS_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    OPTION_VALUES_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    digests: _containers.RepeatedCompositeFieldContainer[SliceDigest]
    options: int
    names: _containers.RepeatedScalarFieldContainer[str]
    parts: _containers.RepeatedScalarFieldContainer[int]
    option_values: _containers.ScalarMap[str, str]
    moved: MovedDigest
    def __init__(self, digests: _Optional[_Iterable[_Union[SliceDigest, _Mapping]]] = ..., options: _Optional[int] = ..., names: _Optional[_Iterable[str]] = ..., parts: _Optional[_Iterable[int]] = ..., option_values: _Optional[_Mapping[str, str]] = ..., moved: _Optional[_Union[MovedDigest, _Mapping]] = ...) -> None: ...

class MovedDigest(_message.Message):
    __slots__ = ("latest", "known_names", "known")
    LATEST_FIELD_NUMBER: _ClassVar[int]
    KNOWN_NAMES_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    latest: int
    known_names: int
    known: int
    def __init__(self, latest: _Optional[int] = ..., known_names: _Optional[int] = ..., known: _Optional[int] = ...) -> None: ...

class ControlBlock(_message.Message):
    __slots__ = ("quorum_id", "step", "round", "head", "weight", "stale", "finite", "change_wanted", "scalars", "positions", "replaced", "abstains", "evidence", "digest_slices", "warns", "warned", "healed", "inspects", "nonfinite_too_often", "fetching", "fetch_failed", "reader_states", "ranks", "heaviest", "work", "unverified", "state", "returned", "on_trial", "balances", "speeds", "leaves", "loop_phase", "arriving", "canary", "version", "norms", "history", "spiked", "unproven", "halt", "on_nonfinite", "waits")
    class ScalarsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class PositionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    FINITE_FIELD_NUMBER: _ClassVar[int]
    CHANGE_WANTED_FIELD_NUMBER: _ClassVar[int]
    SCALARS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_SLICES_FIELD_NUMBER: _ClassVar[int]
    WARNS_FIELD_NUMBER: _ClassVar[int]
    WARNED_FIELD_NUMBER: _ClassVar[int]
    HEALED_FIELD_NUMBER: _ClassVar[int]
    INSPECTS_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_TOO_OFTEN_FIELD_NUMBER: _ClassVar[int]
    FETCHING_FIELD_NUMBER: _ClassVar[int]
    FETCH_FAILED_FIELD_NUMBER: _ClassVar[int]
    READER_STATES_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    HEAVIEST_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    UNVERIFIED_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    ON_TRIAL_FIELD_NUMBER: _ClassVar[int]
    BALANCES_FIELD_NUMBER: _ClassVar[int]
    SPEEDS_FIELD_NUMBER: _ClassVar[int]
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    LOOP_PHASE_FIELD_NUMBER: _ClassVar[int]
    ARRIVING_FIELD_NUMBER: _ClassVar[int]
    CANARY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NORMS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    SPIKED_FIELD_NUMBER: _ClassVar[int]
    UNPROVEN_FIELD_NUMBER: _ClassVar[int]
    HALT_FIELD_NUMBER: _ClassVar[int]
    ON_NONFINITE_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    step: int
    round: int
    head: PeerHead
    weight: float
    stale: bool
    finite: bool
    change_wanted: bool
    scalars: _containers.ScalarMap[str, float]
    positions: _containers.ScalarMap[str, int]
    replaced: bool
    abstains: bool
    evidence: _containers.RepeatedCompositeFieldContainer[RankEvidence]
    digest_slices: int
    warns: bool
    warned: bool
    healed: _containers.RepeatedScalarFieldContainer[str]
    inspects: bool
    nonfinite_too_often: bool
    fetching: PeerHead
    fetch_failed: bool
    reader_states: _containers.RepeatedCompositeFieldContainer[ReaderState]
    ranks: _containers.RepeatedScalarFieldContainer[int]
    heaviest: float
    work: _containers.RepeatedCompositeFieldContainer[ShardWork]
    unverified: bool
    state: _containers.RepeatedCompositeFieldContainer[StateDigests]
    returned: bool
    on_trial: bool
    balances: bool
    speeds: _containers.RepeatedCompositeFieldContainer[GroupSpeed]
    leaves: bool
    loop_phase: int
    arriving: bool
    canary: bool
    version: int
    norms: _containers.RepeatedCompositeFieldContainer[GroupNorm]
    history: NormHistory
    spiked: bool
    unproven: bool
    halt: Halt
    on_nonfinite: Nonfinite.Response
    waits: bool
    def __init__(self, quorum_id: _Optional[int] = ..., step: _Optional[int] = ..., round: _Optional[int] = ..., head: _Optional[_Union[PeerHead, _Mapping]] = ..., weight: _Optional[float] = ..., stale: bool = ..., finite: bool = ..., change_wanted: bool = ..., scalars: _Optional[_Mapping[str, float]] = ..., positions: _Optional[_Mapping[str, int]] = ..., replaced: bool = ..., abstains: bool = ..., evidence: _Optional[_Iterable[_Union[RankEvidence, _Mapping]]] = ..., digest_slices: _Optional[int] = ..., warns: bool = ..., warned: bool = ..., healed: _Optional[_Iterable[str]] = ..., inspects: bool = ..., nonfinite_too_often: bool = ..., fetching: _Optional[_Union[PeerHead, _Mapping]] = ..., fetch_failed: bool = ..., reader_states: _Optional[_Iterable[_Union[ReaderState, _Mapping]]] = ..., ranks: _Optional[_Iterable[int]] = ..., heaviest: _Optional[float] = ..., work: _Optional[_Iterable[_Union[ShardWork, _Mapping]]] = ..., unverified: bool = ..., state: _Optional[_Iterable[_Union[StateDigests, _Mapping]]] = ..., returned: bool = ..., on_trial: bool = ..., balances: bool = ..., speeds: _Optional[_Iterable[_Union[GroupSpeed, _Mapping]]] = ..., leaves: bool = ..., loop_phase: _Optional[int] = ..., arriving: bool = ..., canary: bool = ..., version: _Optional[int] = ..., norms: _Optional[_Iterable[_Union[GroupNorm, _Mapping]]] = ..., history: _Optional[_Union[NormHistory, _Mapping]] = ..., spiked: bool = ..., unproven: bool = ..., halt: _Optional[_Union[Halt, _Mapping]] = ..., on_nonfinite: _Optional[_Union[Nonfinite.Response, str]] = ..., waits: bool = ...) -> None: ...

class Nonfinite(_message.Message):
    __slots__ = ("is_in_sum", "earlier", "withdrawn", "can_start_over")
    class Response(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        SHOW: _ClassVar[Nonfinite.Response]
        SKIP: _ClassVar[Nonfinite.Response]
        HALT: _ClassVar[Nonfinite.Response]
    SHOW: Nonfinite.Response
    SKIP: Nonfinite.Response
    HALT: Nonfinite.Response
    IS_IN_SUM_FIELD_NUMBER: _ClassVar[int]
    EARLIER_FIELD_NUMBER: _ClassVar[int]
    WITHDRAWN_FIELD_NUMBER: _ClassVar[int]
    CAN_START_OVER_FIELD_NUMBER: _ClassVar[int]
    is_in_sum: bool
    earlier: _containers.RepeatedScalarFieldContainer[int]
    withdrawn: bool
    can_start_over: bool
    def __init__(self, is_in_sum: bool = ..., earlier: _Optional[_Iterable[int]] = ..., withdrawn: bool = ..., can_start_over: bool = ...) -> None: ...

class Halt(_message.Message):
    __slots__ = ("code", "reason", "keeps_out", "is_trained")
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    KEEPS_OUT_FIELD_NUMBER: _ClassVar[int]
    IS_TRAINED_FIELD_NUMBER: _ClassVar[int]
    code: str
    reason: str
    keeps_out: bool
    is_trained: bool
    def __init__(self, code: _Optional[str] = ..., reason: _Optional[str] = ..., keeps_out: bool = ..., is_trained: bool = ...) -> None: ...

class GroupNorm(_message.Message):
    __slots__ = ("replica_rank", "norm", "weight", "added", "suspect")
    REPLICA_RANK_FIELD_NUMBER: _ClassVar[int]
    NORM_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    SUSPECT_FIELD_NUMBER: _ClassVar[int]
    replica_rank: int
    norm: float
    weight: float
    added: float
    suspect: bool
    def __init__(self, replica_rank: _Optional[int] = ..., norm: _Optional[float] = ..., weight: _Optional[float] = ..., added: _Optional[float] = ..., suspect: bool = ...) -> None: ...

class NormHistory(_message.Message):
    __slots__ = ("steps", "peak", "earlier_peak", "in_a_row")
    STEPS_FIELD_NUMBER: _ClassVar[int]
    PEAK_FIELD_NUMBER: _ClassVar[int]
    EARLIER_PEAK_FIELD_NUMBER: _ClassVar[int]
    IN_A_ROW_FIELD_NUMBER: _ClassVar[int]
    steps: int
    peak: float
    earlier_peak: float
    in_a_row: int
    def __init__(self, steps: _Optional[int] = ..., peak: _Optional[float] = ..., earlier_peak: _Optional[float] = ..., in_a_row: _Optional[int] = ...) -> None: ...

class GroupSpeed(_message.Message):
    __slots__ = ("replica_id", "own_us", "units", "tokens")
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    OWN_US_FIELD_NUMBER: _ClassVar[int]
    UNITS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    replica_id: str
    own_us: int
    units: float
    tokens: float
    def __init__(self, replica_id: _Optional[str] = ..., own_us: _Optional[int] = ..., units: _Optional[float] = ..., tokens: _Optional[float] = ...) -> None: ...

class StateDigests(_message.Message):
    __slots__ = ("digests",)
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    digests: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, digests: _Optional[_Iterable[int]] = ...) -> None: ...

class BatchPolicy(_message.Message):
    __slots__ = ("shards", "top_up", "max_micro_batches", "active_groups", "audit_every", "audit_tolerance", "balance", "wait", "proves", "proves_idle", "opens_ahead")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    TOP_UP_FIELD_NUMBER: _ClassVar[int]
    MAX_MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    ACTIVE_GROUPS_FIELD_NUMBER: _ClassVar[int]
    AUDIT_EVERY_FIELD_NUMBER: _ClassVar[int]
    AUDIT_TOLERANCE_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    WAIT_FIELD_NUMBER: _ClassVar[int]
    PROVES_FIELD_NUMBER: _ClassVar[int]
    PROVES_IDLE_FIELD_NUMBER: _ClassVar[int]
    OPENS_AHEAD_FIELD_NUMBER: _ClassVar[int]
    shards: int
    top_up: bool
    max_micro_batches: int
    active_groups: int
    audit_every: int
    audit_tolerance: float
    balance: bool
    wait: bool
    proves: bool
    proves_idle: bool
    opens_ahead: bool
    def __init__(self, shards: _Optional[int] = ..., top_up: bool = ..., max_micro_batches: _Optional[int] = ..., active_groups: _Optional[int] = ..., audit_every: _Optional[int] = ..., audit_tolerance: _Optional[float] = ..., balance: bool = ..., wait: bool = ..., proves: bool = ..., proves_idle: bool = ..., opens_ahead: bool = ...) -> None: ...

class ShardWork(_message.Message):
    __slots__ = ("replica_rank", "shards", "abstains", "dropped", "fingerprints", "cost_us", "samples", "best_us", "retry", "opened", "proof", "opens_ahead", "nonfinite")
    REPLICA_RANK_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINTS_FIELD_NUMBER: _ClassVar[int]
    COST_US_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    BEST_US_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    OPENS_AHEAD_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    replica_rank: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    abstains: bool
    dropped: bool
    fingerprints: _containers.RepeatedCompositeFieldContainer[Fingerprint]
    cost_us: int
    samples: int
    best_us: int
    retry: bool
    opened: _containers.RepeatedScalarFieldContainer[int]
    proof: Proof
    opens_ahead: bool
    nonfinite: Nonfinite
    def __init__(self, replica_rank: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., abstains: bool = ..., dropped: bool = ..., fingerprints: _Optional[_Iterable[_Union[Fingerprint, _Mapping]]] = ..., cost_us: _Optional[int] = ..., samples: _Optional[int] = ..., best_us: _Optional[int] = ..., retry: bool = ..., opened: _Optional[_Iterable[int]] = ..., proof: _Optional[_Union[Proof, _Mapping]] = ..., opens_ahead: bool = ..., nonfinite: _Optional[_Union[Nonfinite, _Mapping]] = ...) -> None: ...

class Proof(_message.Message):
    __slots__ = ("need", "tries", "shard", "results", "one_sided", "accepts_other_data", "accepts_dispute")
    class Need(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[Proof.Need]
        RESUMED: _ClassVar[Proof.Need]
        RETURNED: _ClassVar[Proof.Need]
        DIFFERED: _ClassVar[Proof.Need]
    NONE: Proof.Need
    RESUMED: Proof.Need
    RETURNED: Proof.Need
    DIFFERED: Proof.Need
    NEED_FIELD_NUMBER: _ClassVar[int]
    TRIES_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    ONE_SIDED_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_OTHER_DATA_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_DISPUTE_FIELD_NUMBER: _ClassVar[int]
    need: Proof.Need
    tries: int
    shard: int
    results: _containers.RepeatedCompositeFieldContainer[TurnResult]
    one_sided: _containers.RepeatedScalarFieldContainer[int]
    accepts_other_data: bool
    accepts_dispute: bool
    def __init__(self, need: _Optional[_Union[Proof.Need, str]] = ..., tries: _Optional[int] = ..., shard: _Optional[int] = ..., results: _Optional[_Iterable[_Union[TurnResult, _Mapping]]] = ..., one_sided: _Optional[_Iterable[int]] = ..., accepts_other_data: bool = ..., accepts_dispute: bool = ...) -> None: ...

class TurnResult(_message.Message):
    __slots__ = ("gradient", "buffers", "batches", "on_accelerator", "data", "loss", "norms", "data_varies", "drifts", "low_precision")
    GRADIENT_FIELD_NUMBER: _ClassVar[int]
    BUFFERS_FIELD_NUMBER: _ClassVar[int]
    BATCHES_FIELD_NUMBER: _ClassVar[int]
    ON_ACCELERATOR_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    NORMS_FIELD_NUMBER: _ClassVar[int]
    DATA_VARIES_FIELD_NUMBER: _ClassVar[int]
    DRIFTS_FIELD_NUMBER: _ClassVar[int]
    LOW_PRECISION_FIELD_NUMBER: _ClassVar[int]
    gradient: Sketch
    buffers: Sketch
    batches: int
    on_accelerator: bool
    data: int
    loss: float
    norms: _containers.RepeatedScalarFieldContainer[float]
    data_varies: bool
    drifts: bool
    low_precision: bool
    def __init__(self, gradient: _Optional[_Union[Sketch, _Mapping]] = ..., buffers: _Optional[_Union[Sketch, _Mapping]] = ..., batches: _Optional[int] = ..., on_accelerator: bool = ..., data: _Optional[int] = ..., loss: _Optional[float] = ..., norms: _Optional[_Iterable[float]] = ..., data_varies: bool = ..., drifts: bool = ..., low_precision: bool = ...) -> None: ...

class Sketch(_message.Message):
    __slots__ = ("bins", "norm", "resolution")
    BINS_FIELD_NUMBER: _ClassVar[int]
    NORM_FIELD_NUMBER: _ClassVar[int]
    RESOLUTION_FIELD_NUMBER: _ClassVar[int]
    bins: _containers.RepeatedScalarFieldContainer[float]
    norm: float
    resolution: float
    def __init__(self, bins: _Optional[_Iterable[float]] = ..., norm: _Optional[float] = ..., resolution: _Optional[float] = ...) -> None: ...

class Fingerprint(_message.Message):
    __slots__ = ("digest", "norm", "sketch", "for_canary", "on_accelerator", "low_precision")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    NORM_FIELD_NUMBER: _ClassVar[int]
    SKETCH_FIELD_NUMBER: _ClassVar[int]
    FOR_CANARY_FIELD_NUMBER: _ClassVar[int]
    ON_ACCELERATOR_FIELD_NUMBER: _ClassVar[int]
    LOW_PRECISION_FIELD_NUMBER: _ClassVar[int]
    digest: int
    norm: float
    sketch: _containers.RepeatedScalarFieldContainer[float]
    for_canary: bool
    on_accelerator: bool
    low_precision: bool
    def __init__(self, digest: _Optional[int] = ..., norm: _Optional[float] = ..., sketch: _Optional[_Iterable[float]] = ..., for_canary: bool = ..., on_accelerator: bool = ..., low_precision: bool = ...) -> None: ...

class ReaderState(_message.Message):
    __slots__ = ("group_rank", "name", "position", "json")
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    JSON_FIELD_NUMBER: _ClassVar[int]
    group_rank: int
    name: str
    position: int
    json: str
    def __init__(self, group_rank: _Optional[int] = ..., name: _Optional[str] = ..., position: _Optional[int] = ..., json: _Optional[str] = ...) -> None: ...

class PeerWaiting(_message.Message):
    __slots__ = ("quorum_id", "step", "round", "operations", "group_rank", "sends_state")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    SENDS_STATE_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    step: int
    round: int
    operations: int
    group_rank: int
    sends_state: bool
    def __init__(self, quorum_id: _Optional[int] = ..., step: _Optional[int] = ..., round: _Optional[int] = ..., operations: _Optional[int] = ..., group_rank: _Optional[int] = ..., sends_state: bool = ...) -> None: ...

class PeerMoving(_message.Message):
    __slots__ = ("step", "work", "work_ms")
    STEP_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    WORK_MS_FIELD_NUMBER: _ClassVar[int]
    step: int
    work: str
    work_ms: int
    def __init__(self, step: _Optional[int] = ..., work: _Optional[str] = ..., work_ms: _Optional[int] = ...) -> None: ...

class PeerVote(_message.Message):
    __slots__ = ("quorum_id", "step", "round")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    step: int
    round: int
    def __init__(self, quorum_id: _Optional[int] = ..., step: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class PeerFenced(_message.Message):
    __slots__ = ("quorum_id", "ends", "condemned", "exact_recovery", "halt")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    CONDEMNED_FIELD_NUMBER: _ClassVar[int]
    EXACT_RECOVERY_FIELD_NUMBER: _ClassVar[int]
    HALT_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    ends: str
    condemned: _containers.RepeatedScalarFieldContainer[str]
    exact_recovery: bool
    halt: Halt
    def __init__(self, quorum_id: _Optional[int] = ..., ends: _Optional[str] = ..., condemned: _Optional[_Iterable[str]] = ..., exact_recovery: bool = ..., halt: _Optional[_Union[Halt, _Mapping]] = ...) -> None: ...

class RendezvousValue(_message.Message):
    __slots__ = ("quorum_id", "topic", "value", "group_rank", "replica_rank")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    REPLICA_RANK_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    topic: str
    value: bytes
    group_rank: int
    replica_rank: int
    def __init__(self, quorum_id: _Optional[int] = ..., topic: _Optional[str] = ..., value: _Optional[bytes] = ..., group_rank: _Optional[int] = ..., replica_rank: _Optional[int] = ...) -> None: ...

class NcclOffer(_message.Message):
    __slots__ = ("name", "parent", "parent_rank", "parent_size", "can_shrink", "can_grow")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    PARENT_RANK_FIELD_NUMBER: _ClassVar[int]
    PARENT_SIZE_FIELD_NUMBER: _ClassVar[int]
    CAN_SHRINK_FIELD_NUMBER: _ClassVar[int]
    CAN_GROW_FIELD_NUMBER: _ClassVar[int]
    name: str
    parent: str
    parent_rank: int
    parent_size: int
    can_shrink: bool
    can_grow: bool
    def __init__(self, name: _Optional[str] = ..., parent: _Optional[str] = ..., parent_rank: _Optional[int] = ..., parent_size: _Optional[int] = ..., can_shrink: bool = ..., can_grow: bool = ...) -> None: ...

class Attempt(_message.Message):
    __slots__ = ("quorum_id", "step", "round")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    step: int
    round: int
    def __init__(self, quorum_id: _Optional[int] = ..., step: _Optional[int] = ..., round: _Optional[int] = ...) -> None: ...

class RankFrame(_message.Message):
    __slots__ = ("hello", "ready", "posted", "done", "configured", "boundary", "fetch_failed", "leave_wanted", "heartbeat", "bye", "poll", "waiting", "busy", "rendezvous", "events", "recovery", "moving", "finished", "carrier", "tested", "test_value")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    POSTED_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    CONFIGURED_FIELD_NUMBER: _ClassVar[int]
    BOUNDARY_FIELD_NUMBER: _ClassVar[int]
    FETCH_FAILED_FIELD_NUMBER: _ClassVar[int]
    LEAVE_WANTED_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    BYE_FIELD_NUMBER: _ClassVar[int]
    POLL_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    RENDEZVOUS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    RECOVERY_FIELD_NUMBER: _ClassVar[int]
    MOVING_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    CARRIER_FIELD_NUMBER: _ClassVar[int]
    TESTED_FIELD_NUMBER: _ClassVar[int]
    TEST_VALUE_FIELD_NUMBER: _ClassVar[int]
    hello: RankHello
    ready: RankReady
    posted: RankPosted
    done: RankDone
    configured: RankConfigured
    boundary: RankBoundary
    fetch_failed: RankFetchFailed
    leave_wanted: RankLeaveWanted
    heartbeat: RankHeartbeat
    bye: RankBye
    poll: RankPoll
    waiting: RankWaiting
    busy: RankBusy
    rendezvous: RendezvousValue
    events: RankEvents
    recovery: RankRecovery
    moving: RankMoving
    finished: RankFinished
    carrier: CarrierOffer
    tested: RankTested
    test_value: RendezvousValue
    def __init__(self, hello: _Optional[_Union[RankHello, _Mapping]] = ..., ready: _Optional[_Union[RankReady, _Mapping]] = ..., posted: _Optional[_Union[RankPosted, _Mapping]] = ..., done: _Optional[_Union[RankDone, _Mapping]] = ..., configured: _Optional[_Union[RankConfigured, _Mapping]] = ..., boundary: _Optional[_Union[RankBoundary, _Mapping]] = ..., fetch_failed: _Optional[_Union[RankFetchFailed, _Mapping]] = ..., leave_wanted: _Optional[_Union[RankLeaveWanted, _Mapping]] = ..., heartbeat: _Optional[_Union[RankHeartbeat, _Mapping]] = ..., bye: _Optional[_Union[RankBye, _Mapping]] = ..., poll: _Optional[_Union[RankPoll, _Mapping]] = ..., waiting: _Optional[_Union[RankWaiting, _Mapping]] = ..., busy: _Optional[_Union[RankBusy, _Mapping]] = ..., rendezvous: _Optional[_Union[RendezvousValue, _Mapping]] = ..., events: _Optional[_Union[RankEvents, _Mapping]] = ..., recovery: _Optional[_Union[RankRecovery, _Mapping]] = ..., moving: _Optional[_Union[RankMoving, _Mapping]] = ..., finished: _Optional[_Union[RankFinished, _Mapping]] = ..., carrier: _Optional[_Union[CarrierOffer, _Mapping]] = ..., tested: _Optional[_Union[RankTested, _Mapping]] = ..., test_value: _Optional[_Union[RendezvousValue, _Mapping]] = ...) -> None: ...

class RankEvents(_message.Message):
    __slots__ = ("lines",)
    LINES_FIELD_NUMBER: _ClassVar[int]
    lines: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, lines: _Optional[_Iterable[bytes]] = ...) -> None: ...

class RankHello(_message.Message):
    __slots__ = ("job_id", "replica_id", "group_rank", "group_world_size")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_ID_FIELD_NUMBER: _ClassVar[int]
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    GROUP_WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    replica_id: str
    group_rank: int
    group_world_size: int
    def __init__(self, job_id: _Optional[str] = ..., replica_id: _Optional[str] = ..., group_rank: _Optional[int] = ..., group_world_size: _Optional[int] = ...) -> None: ...

class RankReady(_message.Message):
    __slots__ = ("initial_digest", "layout_digest", "state_address", "windowed", "batch", "host", "accepted")
    INITIAL_DIGEST_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_DIGEST_FIELD_NUMBER: _ClassVar[int]
    STATE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    WINDOWED_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    initial_digest: str
    layout_digest: str
    state_address: str
    windowed: bool
    batch: BatchPolicy
    host: str
    accepted: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, initial_digest: _Optional[str] = ..., layout_digest: _Optional[str] = ..., state_address: _Optional[str] = ..., windowed: bool = ..., batch: _Optional[_Union[BatchPolicy, _Mapping]] = ..., host: _Optional[str] = ..., accepted: _Optional[_Iterable[str]] = ...) -> None: ...

class RankPosted(_message.Message):
    __slots__ = ("attempt", "stale", "finite", "weight", "scalars", "positions", "abstains", "replaced", "reposts", "evidence", "digest_slices", "warns", "reader_states", "shards", "fingerprint", "state", "state_names", "own_us", "inner_steps", "compute_us", "opened", "loop_phase", "norm", "history", "proof", "proof_names", "shard_norms", "halt", "on_nonfinite", "can_start_over", "waits")
    class ScalarsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class PositionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    FINITE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SCALARS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    REPOSTS_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_SLICES_FIELD_NUMBER: _ClassVar[int]
    WARNS_FIELD_NUMBER: _ClassVar[int]
    READER_STATES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    FINGERPRINT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    STATE_NAMES_FIELD_NUMBER: _ClassVar[int]
    OWN_US_FIELD_NUMBER: _ClassVar[int]
    INNER_STEPS_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_US_FIELD_NUMBER: _ClassVar[int]
    OPENED_FIELD_NUMBER: _ClassVar[int]
    LOOP_PHASE_FIELD_NUMBER: _ClassVar[int]
    NORM_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    PROOF_NAMES_FIELD_NUMBER: _ClassVar[int]
    SHARD_NORMS_FIELD_NUMBER: _ClassVar[int]
    HALT_FIELD_NUMBER: _ClassVar[int]
    ON_NONFINITE_FIELD_NUMBER: _ClassVar[int]
    CAN_START_OVER_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    stale: bool
    finite: bool
    weight: float
    scalars: _containers.ScalarMap[str, float]
    positions: _containers.ScalarMap[str, int]
    abstains: bool
    replaced: bool
    reposts: int
    evidence: RankEvidence
    digest_slices: int
    warns: bool
    reader_states: _containers.RepeatedCompositeFieldContainer[ReaderState]
    shards: _containers.RepeatedScalarFieldContainer[int]
    fingerprint: Fingerprint
    state: StateDigests
    state_names: _containers.RepeatedScalarFieldContainer[str]
    own_us: int
    inner_steps: int
    compute_us: int
    opened: _containers.RepeatedScalarFieldContainer[int]
    loop_phase: int
    norm: float
    history: NormHistory
    proof: Proof
    proof_names: _containers.RepeatedScalarFieldContainer[str]
    shard_norms: _containers.RepeatedCompositeFieldContainer[ShardNorm]
    halt: Halt
    on_nonfinite: Nonfinite.Response
    can_start_over: bool
    waits: bool
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., stale: bool = ..., finite: bool = ..., weight: _Optional[float] = ..., scalars: _Optional[_Mapping[str, float]] = ..., positions: _Optional[_Mapping[str, int]] = ..., abstains: bool = ..., replaced: bool = ..., reposts: _Optional[int] = ..., evidence: _Optional[_Union[RankEvidence, _Mapping]] = ..., digest_slices: _Optional[int] = ..., warns: bool = ..., reader_states: _Optional[_Iterable[_Union[ReaderState, _Mapping]]] = ..., shards: _Optional[_Iterable[int]] = ..., fingerprint: _Optional[_Union[Fingerprint, _Mapping]] = ..., state: _Optional[_Union[StateDigests, _Mapping]] = ..., state_names: _Optional[_Iterable[str]] = ..., own_us: _Optional[int] = ..., inner_steps: _Optional[int] = ..., compute_us: _Optional[int] = ..., opened: _Optional[_Iterable[int]] = ..., loop_phase: _Optional[int] = ..., norm: _Optional[float] = ..., history: _Optional[_Union[NormHistory, _Mapping]] = ..., proof: _Optional[_Union[Proof, _Mapping]] = ..., proof_names: _Optional[_Iterable[str]] = ..., shard_norms: _Optional[_Iterable[_Union[ShardNorm, _Mapping]]] = ..., halt: _Optional[_Union[Halt, _Mapping]] = ..., on_nonfinite: _Optional[_Union[Nonfinite.Response, str]] = ..., can_start_over: bool = ..., waits: bool = ...) -> None: ...

class ShardNorm(_message.Message):
    __slots__ = ("shard", "norm", "weight")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NORM_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    norm: float
    weight: float
    def __init__(self, shard: _Optional[int] = ..., norm: _Optional[float] = ..., weight: _Optional[float] = ...) -> None: ...

class RankWaiting(_message.Message):
    __slots__ = ("attempt", "operations", "over", "sends_state")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    SENDS_STATE_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    operations: int
    over: bool
    sends_state: bool
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., operations: _Optional[int] = ..., over: bool = ..., sends_state: bool = ...) -> None: ...

class RankDone(_message.Message):
    __slots__ = ("attempt", "failure", "peer_rank")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    PEER_RANK_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    failure: str
    peer_rank: int
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., failure: _Optional[str] = ..., peer_rank: _Optional[int] = ...) -> None: ...

class RankConfigured(_message.Message):
    __slots__ = ("quorum_id", "failure", "peer_rank")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    PEER_RANK_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    failure: str
    peer_rank: int
    def __init__(self, quorum_id: _Optional[int] = ..., failure: _Optional[str] = ..., peer_rank: _Optional[int] = ...) -> None: ...

class RankTested(_message.Message):
    __slots__ = ("id", "failure")
    ID_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    id: int
    failure: str
    def __init__(self, id: _Optional[int] = ..., failure: _Optional[str] = ...) -> None: ...

class RankBoundary(_message.Message):
    __slots__ = ("fetched", "epoch", "step", "patient", "visit", "whole", "fetch_ended")
    FETCHED_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    PATIENT_FIELD_NUMBER: _ClassVar[int]
    VISIT_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    FETCH_ENDED_FIELD_NUMBER: _ClassVar[int]
    fetched: bool
    epoch: int
    step: int
    patient: bool
    visit: int
    whole: bool
    fetch_ended: bool
    def __init__(self, fetched: bool = ..., epoch: _Optional[int] = ..., step: _Optional[int] = ..., patient: bool = ..., visit: _Optional[int] = ..., whole: bool = ..., fetch_ended: bool = ...) -> None: ...

class RankRecovery(_message.Message):
    __slots__ = ("activity",)
    class Activity(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[RankRecovery.Activity]
        WAITING: _ClassVar[RankRecovery.Activity]
        LOADING: _ClassVar[RankRecovery.Activity]
        REPLAYING: _ClassVar[RankRecovery.Activity]
    NONE: RankRecovery.Activity
    WAITING: RankRecovery.Activity
    LOADING: RankRecovery.Activity
    REPLAYING: RankRecovery.Activity
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    activity: RankRecovery.Activity
    def __init__(self, activity: _Optional[_Union[RankRecovery.Activity, str]] = ...) -> None: ...

class RankPoll(_message.Message):
    __slots__ = ("count", "ready", "least_peers", "grace_ms", "to_leave")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    LEAST_PEERS_FIELD_NUMBER: _ClassVar[int]
    GRACE_MS_FIELD_NUMBER: _ClassVar[int]
    TO_LEAVE_FIELD_NUMBER: _ClassVar[int]
    count: int
    ready: bool
    least_peers: int
    grace_ms: int
    to_leave: bool
    def __init__(self, count: _Optional[int] = ..., ready: bool = ..., least_peers: _Optional[int] = ..., grace_ms: _Optional[int] = ..., to_leave: bool = ...) -> None: ...

class RankFetchFailed(_message.Message):
    __slots__ = ("reason", "epoch")
    REASON_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    reason: str
    epoch: int
    def __init__(self, reason: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class RankBusy(_message.Message):
    __slots__ = ("activity", "ready", "phase")
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    activity: str
    ready: bool
    phase: str
    def __init__(self, activity: _Optional[str] = ..., ready: bool = ..., phase: _Optional[str] = ...) -> None: ...

class RankMoving(_message.Message):
    __slots__ = ("quorum_id", "fetching")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    FETCHING_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    fetching: bool
    def __init__(self, quorum_id: _Optional[int] = ..., fetching: bool = ...) -> None: ...

class RankLeaveWanted(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RankHeartbeat(_message.Message):
    __slots__ = ("step", "phase", "counter")
    STEP_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    COUNTER_FIELD_NUMBER: _ClassVar[int]
    step: int
    phase: str
    counter: int
    def __init__(self, step: _Optional[int] = ..., phase: _Optional[str] = ..., counter: _Optional[int] = ...) -> None: ...

class RankBye(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RankFinished(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Command(_message.Message):
    __slots__ = ("configure", "abort", "retry", "commit", "join", "boundary", "pin", "left", "fatal", "heartbeat", "donors", "poll", "timeout", "rendezvous", "save", "check", "renew", "rank_finished", "overdue", "take_over", "prepare", "dismiss", "link_test", "end_link_test", "test_value")
    CONFIGURE_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    BOUNDARY_FIELD_NUMBER: _ClassVar[int]
    PIN_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    FATAL_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    DONORS_FIELD_NUMBER: _ClassVar[int]
    POLL_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    RENDEZVOUS_FIELD_NUMBER: _ClassVar[int]
    SAVE_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    RENEW_FIELD_NUMBER: _ClassVar[int]
    RANK_FINISHED_FIELD_NUMBER: _ClassVar[int]
    OVERDUE_FIELD_NUMBER: _ClassVar[int]
    TAKE_OVER_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    DISMISS_FIELD_NUMBER: _ClassVar[int]
    LINK_TEST_FIELD_NUMBER: _ClassVar[int]
    END_LINK_TEST_FIELD_NUMBER: _ClassVar[int]
    TEST_VALUE_FIELD_NUMBER: _ClassVar[int]
    configure: ConfigureCommand
    abort: AbortCommand
    retry: RetryCommand
    commit: CommitCommand
    join: JoinCommand
    boundary: BoundaryCommand
    pin: PinCommand
    left: LeftCommand
    fatal: FatalCommand
    heartbeat: RankHeartbeat
    donors: DonorsCommand
    poll: PollCommand
    timeout: TimeoutCommand
    rendezvous: RendezvousValue
    save: SaveCommand
    check: CheckCommand
    renew: RenewCommand
    rank_finished: RankFinishedCommand
    overdue: OverdueCommand
    take_over: TakeOverCommand
    prepare: ConfigureCommand
    dismiss: DismissCommand
    link_test: ConfigureCommand
    end_link_test: EndLinkTestCommand
    test_value: RendezvousValue
    def __init__(self, configure: _Optional[_Union[ConfigureCommand, _Mapping]] = ..., abort: _Optional[_Union[AbortCommand, _Mapping]] = ..., retry: _Optional[_Union[RetryCommand, _Mapping]] = ..., commit: _Optional[_Union[CommitCommand, _Mapping]] = ..., join: _Optional[_Union[JoinCommand, _Mapping]] = ..., boundary: _Optional[_Union[BoundaryCommand, _Mapping]] = ..., pin: _Optional[_Union[PinCommand, _Mapping]] = ..., left: _Optional[_Union[LeftCommand, _Mapping]] = ..., fatal: _Optional[_Union[FatalCommand, _Mapping]] = ..., heartbeat: _Optional[_Union[RankHeartbeat, _Mapping]] = ..., donors: _Optional[_Union[DonorsCommand, _Mapping]] = ..., poll: _Optional[_Union[PollCommand, _Mapping]] = ..., timeout: _Optional[_Union[TimeoutCommand, _Mapping]] = ..., rendezvous: _Optional[_Union[RendezvousValue, _Mapping]] = ..., save: _Optional[_Union[SaveCommand, _Mapping]] = ..., check: _Optional[_Union[CheckCommand, _Mapping]] = ..., renew: _Optional[_Union[RenewCommand, _Mapping]] = ..., rank_finished: _Optional[_Union[RankFinishedCommand, _Mapping]] = ..., overdue: _Optional[_Union[OverdueCommand, _Mapping]] = ..., take_over: _Optional[_Union[TakeOverCommand, _Mapping]] = ..., prepare: _Optional[_Union[ConfigureCommand, _Mapping]] = ..., dismiss: _Optional[_Union[DismissCommand, _Mapping]] = ..., link_test: _Optional[_Union[ConfigureCommand, _Mapping]] = ..., end_link_test: _Optional[_Union[EndLinkTestCommand, _Mapping]] = ..., test_value: _Optional[_Union[RendezvousValue, _Mapping]] = ...) -> None: ...

class DismissCommand(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class TakeOverCommand(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SaveCommand(_message.Message):
    __slots__ = ("failure", "status", "trained")
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    TRAINED_FIELD_NUMBER: _ClassVar[int]
    failure: str
    status: int
    trained: str
    def __init__(self, failure: _Optional[str] = ..., status: _Optional[int] = ..., trained: _Optional[str] = ...) -> None: ...

class EndLinkTestCommand(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ConfigureCommand(_message.Message):
    __slots__ = ("quorum_id", "replica_rank", "replica_world_size", "members", "contributors", "base", "scale_exponent", "shards", "successor", "prepared_id", "build_ms", "histories_differ", "receivers", "receives", "could_receive", "waits")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    REPLICA_RANK_FIELD_NUMBER: _ClassVar[int]
    REPLICA_WORLD_SIZE_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTORS_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    SCALE_EXPONENT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    PREPARED_ID_FIELD_NUMBER: _ClassVar[int]
    BUILD_MS_FIELD_NUMBER: _ClassVar[int]
    HISTORIES_DIFFER_FIELD_NUMBER: _ClassVar[int]
    RECEIVERS_FIELD_NUMBER: _ClassVar[int]
    RECEIVES_FIELD_NUMBER: _ClassVar[int]
    COULD_RECEIVE_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    replica_rank: int
    replica_world_size: int
    members: _containers.RepeatedScalarFieldContainer[str]
    contributors: int
    base: PeerHead
    scale_exponent: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    successor: bool
    prepared_id: int
    build_ms: int
    histories_differ: bool
    receivers: _containers.RepeatedScalarFieldContainer[int]
    receives: bool
    could_receive: bool
    waits: bool
    def __init__(self, quorum_id: _Optional[int] = ..., replica_rank: _Optional[int] = ..., replica_world_size: _Optional[int] = ..., members: _Optional[_Iterable[str]] = ..., contributors: _Optional[int] = ..., base: _Optional[_Union[PeerHead, _Mapping]] = ..., scale_exponent: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., successor: bool = ..., prepared_id: _Optional[int] = ..., build_ms: _Optional[int] = ..., histories_differ: bool = ..., receivers: _Optional[_Iterable[int]] = ..., receives: bool = ..., could_receive: bool = ..., waits: bool = ...) -> None: ...

class AbortCommand(_message.Message):
    __slots__ = ("quorum_id", "reason")
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    quorum_id: int
    reason: str
    def __init__(self, quorum_id: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class RetryCommand(_message.Message):
    __slots__ = ("attempt", "abstains", "scale_exponent", "keep_recorded", "inspect", "top_up", "rejected", "starts_over")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    SCALE_EXPONENT_FIELD_NUMBER: _ClassVar[int]
    KEEP_RECORDED_FIELD_NUMBER: _ClassVar[int]
    INSPECT_FIELD_NUMBER: _ClassVar[int]
    TOP_UP_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    STARTS_OVER_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    abstains: bool
    scale_exponent: int
    keep_recorded: bool
    inspect: SliceDigest
    top_up: _containers.RepeatedScalarFieldContainer[int]
    rejected: bool
    starts_over: bool
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., abstains: bool = ..., scale_exponent: _Optional[int] = ..., keep_recorded: bool = ..., inspect: _Optional[_Union[SliceDigest, _Mapping]] = ..., top_up: _Optional[_Iterable[int]] = ..., rejected: bool = ..., starts_over: bool = ...) -> None: ...

class CheckCommand(_message.Message):
    __slots__ = ("attempt", "max_digests", "with_names")
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    MAX_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    WITH_NAMES_FIELD_NUMBER: _ClassVar[int]
    attempt: Attempt
    max_digests: int
    with_names: bool
    def __init__(self, attempt: _Optional[_Union[Attempt, _Mapping]] = ..., max_digests: _Optional[int] = ..., with_names: bool = ...) -> None: ...

class CommitCommand(_message.Message):
    __slots__ = ("head", "skip", "total_weight", "contributors", "contributed", "scalars", "positions", "leaving", "retries", "replaced", "digest_slices", "reader_states", "micro_batches", "shards", "joiners", "trial", "coming", "speeds", "audits_canary", "history", "proof", "nonfinite", "state_may_be_fetched")
    class ScalarsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class PositionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    HEAD_FIELD_NUMBER: _ClassVar[int]
    SKIP_FIELD_NUMBER: _ClassVar[int]
    TOTAL_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTORS_FIELD_NUMBER: _ClassVar[int]
    CONTRIBUTED_FIELD_NUMBER: _ClassVar[int]
    SCALARS_FIELD_NUMBER: _ClassVar[int]
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    LEAVING_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    REPLACED_FIELD_NUMBER: _ClassVar[int]
    DIGEST_SLICES_FIELD_NUMBER: _ClassVar[int]
    READER_STATES_FIELD_NUMBER: _ClassVar[int]
    MICRO_BATCHES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    JOINERS_FIELD_NUMBER: _ClassVar[int]
    TRIAL_FIELD_NUMBER: _ClassVar[int]
    COMING_FIELD_NUMBER: _ClassVar[int]
    SPEEDS_FIELD_NUMBER: _ClassVar[int]
    AUDITS_CANARY_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_FIELD_NUMBER: _ClassVar[int]
    STATE_MAY_BE_FETCHED_FIELD_NUMBER: _ClassVar[int]
    head: PeerHead
    skip: bool
    total_weight: float
    contributors: int
    contributed: bool
    scalars: _containers.ScalarMap[str, float]
    positions: _containers.ScalarMap[str, int]
    leaving: bool
    retries: int
    replaced: bool
    digest_slices: int
    reader_states: _containers.RepeatedCompositeFieldContainer[ReaderState]
    micro_batches: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    joiners: bool
    trial: bool
    coming: _containers.RepeatedScalarFieldContainer[int]
    speeds: _containers.RepeatedCompositeFieldContainer[GroupSpeed]
    audits_canary: bool
    history: NormHistory
    proof: ProofOrder
    nonfinite: bool
    state_may_be_fetched: bool
    def __init__(self, head: _Optional[_Union[PeerHead, _Mapping]] = ..., skip: bool = ..., total_weight: _Optional[float] = ..., contributors: _Optional[int] = ..., contributed: bool = ..., scalars: _Optional[_Mapping[str, float]] = ..., positions: _Optional[_Mapping[str, int]] = ..., leaving: bool = ..., retries: _Optional[int] = ..., replaced: bool = ..., digest_slices: _Optional[int] = ..., reader_states: _Optional[_Iterable[_Union[ReaderState, _Mapping]]] = ..., micro_batches: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., joiners: bool = ..., trial: bool = ..., coming: _Optional[_Iterable[int]] = ..., speeds: _Optional[_Iterable[_Union[GroupSpeed, _Mapping]]] = ..., audits_canary: bool = ..., history: _Optional[_Union[NormHistory, _Mapping]] = ..., proof: _Optional[_Union[ProofOrder, _Mapping]] = ..., nonfinite: bool = ..., state_may_be_fetched: bool = ...) -> None: ...

class ProofOrder(_message.Message):
    __slots__ = ("shard", "repeats")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    repeats: int
    def __init__(self, shard: _Optional[int] = ..., repeats: _Optional[int] = ...) -> None: ...

class JoinCommand(_message.Message):
    __slots__ = ("head", "epoch")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    head: PeerHead
    epoch: int
    def __init__(self, head: _Optional[_Union[PeerHead, _Mapping]] = ..., epoch: _Optional[int] = ...) -> None: ...

class DonorsCommand(_message.Message):
    __slots__ = ("head", "addresses", "siblings", "senders", "quorum_id", "why")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    SIBLINGS_FIELD_NUMBER: _ClassVar[int]
    SENDERS_FIELD_NUMBER: _ClassVar[int]
    QUORUM_ID_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    head: PeerHead
    addresses: _containers.RepeatedScalarFieldContainer[str]
    siblings: _containers.RepeatedScalarFieldContainer[str]
    senders: _containers.RepeatedScalarFieldContainer[int]
    quorum_id: int
    why: str
    def __init__(self, head: _Optional[_Union[PeerHead, _Mapping]] = ..., addresses: _Optional[_Iterable[str]] = ..., siblings: _Optional[_Iterable[str]] = ..., senders: _Optional[_Iterable[int]] = ..., quorum_id: _Optional[int] = ..., why: _Optional[str] = ...) -> None: ...

class BoundaryCommand(_message.Message):
    __slots__ = ("replay", "unverified", "coming")
    REPLAY_FIELD_NUMBER: _ClassVar[int]
    UNVERIFIED_FIELD_NUMBER: _ClassVar[int]
    COMING_FIELD_NUMBER: _ClassVar[int]
    replay: bool
    unverified: bool
    coming: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, replay: bool = ..., unverified: bool = ..., coming: _Optional[_Iterable[int]] = ...) -> None: ...

class PollCommand(_message.Message):
    __slots__ = ("count", "due")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    DUE_FIELD_NUMBER: _ClassVar[int]
    count: int
    due: bool
    def __init__(self, count: _Optional[int] = ..., due: bool = ...) -> None: ...

class PinCommand(_message.Message):
    __slots__ = ("head", "on", "readers")
    HEAD_FIELD_NUMBER: _ClassVar[int]
    ON_FIELD_NUMBER: _ClassVar[int]
    READERS_FIELD_NUMBER: _ClassVar[int]
    head: PeerHead
    on: bool
    readers: int
    def __init__(self, head: _Optional[_Union[PeerHead, _Mapping]] = ..., on: bool = ..., readers: _Optional[int] = ...) -> None: ...

class TimeoutCommand(_message.Message):
    __slots__ = ("timeout_ms", "outage_limit_ms", "heartbeat_override_ms")
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    OUTAGE_LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_OVERRIDE_MS_FIELD_NUMBER: _ClassVar[int]
    timeout_ms: int
    outage_limit_ms: int
    heartbeat_override_ms: int
    def __init__(self, timeout_ms: _Optional[int] = ..., outage_limit_ms: _Optional[int] = ..., heartbeat_override_ms: _Optional[int] = ...) -> None: ...

class RenewCommand(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class RankFinishedCommand(_message.Message):
    __slots__ = ("group_rank",)
    GROUP_RANK_FIELD_NUMBER: _ClassVar[int]
    group_rank: int
    def __init__(self, group_rank: _Optional[int] = ...) -> None: ...

class OverdueCommand(_message.Message):
    __slots__ = ("step", "limit_ms", "ranks")
    STEP_FIELD_NUMBER: _ClassVar[int]
    LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    RANKS_FIELD_NUMBER: _ClassVar[int]
    step: int
    limit_ms: int
    ranks: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, step: _Optional[int] = ..., limit_ms: _Optional[int] = ..., ranks: _Optional[_Iterable[int]] = ...) -> None: ...

class LeftCommand(_message.Message):
    __slots__ = ("asked", "succeeded", "relieved")
    ASKED_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RELIEVED_FIELD_NUMBER: _ClassVar[int]
    asked: bool
    succeeded: bool
    relieved: bool
    def __init__(self, asked: bool = ..., succeeded: bool = ..., relieved: bool = ...) -> None: ...

class FatalCommand(_message.Message):
    __slots__ = ("reason", "status")
    REASON_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    reason: str
    status: int
    def __init__(self, reason: _Optional[str] = ..., status: _Optional[int] = ...) -> None: ...
