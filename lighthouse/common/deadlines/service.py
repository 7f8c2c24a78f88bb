"""The Lighthouse, its clients and the logs."""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Configured, Cost, Deadline

LOG_WRITE = Deadline(
    0.1, "A log line to be written", "The thread continues, and the line stays queued.", Cost.NOTHING
)
LOG_CLOSE = Deadline(
    5.0,
    "Queued log lines, at a Manager's shutdown or a fatal error",
    "They stay queued for as long as the process lives.",
    Cost.REPORT,
)
LOGS_AT_EXIT = Deadline(
    START_S, "Queued log lines, at a normal exit", "The process exits without them.", Cost.REPORT
)

STORE = Deadline(START_S, "The Lighthouse's store", "The Lighthouse exits. Training continues.", Cost.PROCESS)
STORE_LOCK = Deadline(
    5.0,
    "The store's lock folder, on a file system without locks",
    "The lock is taken over. If its holder still writes, the store may be damaged, which ends the Lighthouse.",
    Cost.PROCESS,
)
SLOW_STORE = Deadline(5.0, "The store to open", "The Lighthouse says what it waits for.", Cost.NOTHING)
ETCD_CALL = Deadline(0.5, "A reply of etcd", "The next member is asked, with a longer limit.", Cost.NOTHING)
ETCD_LOGIN = Deadline(5.0, "A login at etcd", "It is repeated.", Cost.NOTHING)
LEASE_CALL = Deadline(2.0, "A call for a Kubernetes Lease", "It is repeated.", Cost.NOTHING)
ETCD_TERM = Deadline(
    2.0, "The active Lighthouse's renewal in etcd", "A standby Lighthouse takes over.", Cost.PROCESS
)
LEASE_TERM = Deadline(
    1.5,
    "A sign of life from the active Lighthouse, on Kubernetes",
    "A standby Lighthouse takes over.",
    Cost.PROCESS,
)
IDLE_LEASE_TERM = Deadline(
    12.0,
    "A sign of life from an active Lighthouse without groups, on Kubernetes",
    "A standby Lighthouse takes over.",
    Cost.PROCESS,
)
FIRST_GROUP = Deadline(
    30.0,
    "A group, in an elected Lighthouse that has none",
    "It reads its store less often until a group connects.",
    Cost.NOTHING,
)
HOLDER_ANSWER = Deadline(
    1.5,
    "The active Lighthouse's answer to a standby",
    "The standby forwards no new connections until it answers again.",
    Cost.NOTHING,
)
DIRECT_CALL = Deadline(
    0.5,
    "The active Lighthouse at its own address, for a group that has reached a standby",
    "The group stays connected through the standby.",
    Cost.NOTHING,
)
KUBERNETES_CALL = Deadline(10.0, "A reply of the Kubernetes API", "The call fails.", Cost.CALL)

HANDSHAKE = Deadline(
    5.0, "The handshake or first message of a connection", "The caller connects again.", Cost.NOTHING
)
CHALLENGE = Deadline(60.0, "The proof of the token", "The caller connects again.", Cost.NOTHING)
TLS_PROBE = Deadline(2.0, "The diagnosis of a failed connection", "The caller connects again.", Cost.NOTHING)
LIGHTHOUSE_SILENCE = Configured(
    "`timeout_ms` / 12, but at least 1 s",
    5.0,
    "Any message from the Lighthouse",
    "The group connects again, and keeps training.",
    Cost.NOTHING,
)
ADDRESS_FILE = Deadline(
    0.5,
    "The Lighthouse's address file and the TLS files",
    "The group connects with their last contents.",
    Cost.NOTHING,
)
TORCHFT_RETURN = Deadline(
    0.3, "A torchft manager whose connection broke", "It is left out of the quorum.", Cost.MEMBERSHIP
)
RERUN = Deadline(
    60.0,
    "The other groups of a new run, if the first looks like a late restart, or `join_timeout_ms` if that is longer",
    "That group exits with status 0.",
    Cost.PROCESS,
)
LATE_RESTART = Deadline(
    1800.0,
    "A scheduler's restart of a group that has missed the end",
    "It begins a new run.",
    Cost.CHECKPOINT,
)
FINISH_REPORT = Deadline(
    5.0, "The Lighthouse to learn that a script has succeeded", "A late group trains again.", Cost.CHECKPOINT
)
EVENTS_SETTLE = Deadline(
    1.0,
    "The Lighthouse to add a writer's last events to its history. It holds each for half a second, to order them",
    "The writer asks for the verdict.",
    Cost.NOTHING,
)
VERDICT = Deadline(
    10.0,
    "The last events of all groups, in a writer that has finished training without a launcher",
    "It prints what is known instead of the verdict.",
    Cost.REPORT,
)
EARLY_VERDICT = Deadline(
    2.0,
    "The end of the run, in a writer that leaves early without a launcher",
    "It prints no verdict.",
    Cost.REPORT,
)

STATUS_CALL = Deadline(
    5.0, "The Lighthouse's status, or its receipt for an exit", "The call fails.", Cost.CALL
)
ORDER_CALL = Deadline(10.0, "The Lighthouse's reply to a command", "The command fails.", Cost.CALL)
SCALE_CALL = Deadline(30.0, "The Lighthouse's reply to `scale` or `stacks`", "The command fails.", Cost.CALL)
LAUNCHER_CONTACT = Deadline(4.0, "A launcher to take an order", "The command fails.", Cost.CALL)
LAUNCHER_ANSWER = Deadline(15.0, "The launcher to confirm an order", "The command fails.", Cost.CALL)

STREAM_END = Deadline(1.0, "The last messages of a stream that ends", "The stream is closed.", Cost.NOTHING)
SERVER_STOP = Deadline(0.5, "Open calls when the Lighthouse stops", "They are cancelled.", Cost.NOTHING)
PAGE_REQUESTS = Deadline(0.1, "Open requests when the dashboard stops", "They are cancelled.", Cost.NOTHING)
MONITORING = Deadline(2.0, "The export of a trace, or the dashboard's end", "It is given up.", Cost.REPORT)
STACKS_LINK = Deadline(
    1.0, "A rank's connection to its agent for stacks", "Only py-spy can read its stacks.", Cost.REPORT
)
