"""Recovery, published weights and the torchft API."""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Configured, Cost, Deadline

# --- a joiner ---

DONOR_DATA = Configured(
    "`timeout_ms` / 4, doubled after each stalled download, up to 8 times as long",
    15,
    "The next MiB from a donor",
    "After one retry, other donors take over, or the download starts again. Eight equal failures end the joiner.",
    Cost.PROCESS,
)
DONOR_BOUNDARY = Configured(
    "`timeout_ms`, doubled after each stalled download, up to 8 times as long",
    60,
    "A donor to offer the state of a step",
    "The download starts again. Eight equal failures end the joiner.",
    Cost.PROCESS,
)
CANCELLED_FETCH = Configured(
    "`timeout_ms` / 2",
    30,
    "A cancelled download to stop",
    "The next one is tried a step later. Eight equal failures end the joiner.",
    Cost.PROCESS,
)
NEAR_NETWORK = Deadline(
    1, "A donor on the network nearest to its GPU", "The other network is tried first.", Cost.NOTHING
)
DONOR_CHOICE = Deadline(
    2, "The digests of all donors", "The joiner chooses among those that answered.", Cost.NOTHING
)
SLOW_DONOR = Deadline(0.5, "A donor that holds up faster ones", "They send its part.", Cost.NOTHING)
SIBLINGS_MEET = Deadline(
    5,
    "A joiner's ranks on one host to share a download",
    "Each downloads without the late ones.",
    Cost.NOTHING,
)
SIBLING_DATA = Configured(
    "`timeout_ms` / 4", 15, "Another rank in a shared download", "The donors send its part.", Cost.NOTHING
)

# --- a donor ---

READER_DATA = Configured(
    "`timeout_ms` / 4", 15, "A joiner to accept the next MiB", "It has to reconnect.", Cost.NOTHING
)
PIN = Configured(
    "2 x `timeout_ms`",
    120,
    "A joiner's next request",
    "The donor frees its copy, and the joiner downloads a newer step.",
    Cost.NOTHING,
)
COPY = Deadline(
    30,
    "A donor's background copy of its state",
    "It trains on, and the joiner downloads a newer step.",
    Cost.NOTHING,
)

# --- every rank ---

DIGEST = Deadline(
    1800, "A digest of the state", "The group continues without divergence checks.", Cost.REPORT
)
GOODBYE = Deadline(
    0.5, "The last message of a download or of a `WeightReader`", "The connection is closed.", Cost.NOTHING
)
REFUSED_READER = Deadline(
    1, "A refused joiner to read its TLS error", "The connection is closed.", Cost.NOTHING
)
CANCELLED_READ = Deadline(
    2.0,
    "NIXL's running read of a piece, when a download is cancelled",
    "The read is abandoned. Over TCP, UCX may then end the donor.",
    Cost.PROCESS,
)
THREADS = Deadline(
    30, "Threads that copy or digest state, at shutdown", "They are left behind.", Cost.NOTHING
)

# --- published weights ---

WEIGHTS_SOURCE = Deadline(
    5.0,
    "The Lighthouse or a source of published weights (`timeout_s` of `WeightReader`)",
    "The call is repeated. A reader keeps its weights, and the pieces that it has received.",
    Cost.NOTHING,
)
WEIGHTS_NEEDED = Deadline(
    START_S,
    "Weights that a TorchRL collector (`first_wait_s`) or an OpenRLHF engine needs",
    "It raises `TimeoutError`, which also ends an OpenRLHF learner.",
    Cost.STATE,
)

# --- the torchft API ---

FIRST_QUORUM = Deadline(
    0.1,
    "More than `min_replicas` groups, in torchft's `LighthouseServer` (`join_timeout_ms`)",
    "The quorum forms without them.",
    Cost.MEMBERSHIP,
)
PROCESS_GROUP = Deadline(
    60,
    "A torchft process group that is used without a Manager (`timeout`)",
    "The operation fails.",
    Cost.CALL,
)
CLIENT_HEARTBEAT = Deadline(
    5, "`LighthouseClient.heartbeat` (`timeout`)", "It raises `TimeoutError`.", Cost.CALL
)
PARAMETER_SERVER = Deadline(
    START_S, "A `ParameterServer` to open a session", "`new_session` raises.", Cost.CALL
)
