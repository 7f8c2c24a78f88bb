"""The fixed deadlines that the Lighthouse shares between its modules, or with its clients.

No timeout destroys the newest state (promise P14). A deadline that can do so must therefore be a long limit.
``lighthouse.common.timeouts`` computes the limits that follow from ``timeout_ms``.
"""

START_S = 1800.0
"""How long any part of a run waits for another one to start. This is the default of ``init_process_group``."""
SILENCES = 5
"""Outside the steps, a connected process may be silent for this many ``timeout_ms``."""
SLOWEST_GROUP = 4
"""A group may take this many times as long as another for the same work (rule M31)."""

LINK_TEST_FLOOR_S = 2.0
"""The wait for a link test, however short ``timeout_ms`` is. Then the test has failed."""
LOG_CLOSE_S = 5.0
"""The wait for queued log lines, at a Manager's shutdown or a fatal error."""
LOGS_AT_EXIT_S = START_S
"""The wait for queued log lines, at a normal exit."""
HUNG_WRITE_S = 60.0
"""The wait for a single write of a log or of the run's summary, at an exit. Then its storage hangs, and is not just slow."""
STORE_S = START_S
"""The wait for the Lighthouse's store. Then the Lighthouse exits. Training continues."""
LEASE_TERM_S = 1.5
"""The wait for a sign of life from the active Lighthouse, on Kubernetes. Then a standby Lighthouse takes over."""
IDLE_LEASE_TERM_S = 12.0
"""The wait for a sign of life from an active Lighthouse without groups, on Kubernetes. Then a standby Lighthouse takes over."""
HOLDER_ANSWER_S = 1.5
"""The wait for the active Lighthouse's answer to a standby."""
HANDSHAKE_S = 5.0
"""The wait for the handshake or first message of a connection."""
STATUS_CALL_S = 5.0
"""The wait for the Lighthouse's status, or its receipt for an exit."""
MONITORING_S = 2.0
"""The wait for the export of a trace, or the dashboard's end."""
FIRST_WRITER_S = START_S
"""The wait for group 0 and the Lighthouse, in a barrier before the job's first step."""
FINISHING_GROUPS_MS = 1_800_000
"""The wait for a framework's script to end after training, while a restarted group has only an older state. Then that group
trains the last steps again, and may write the output at the same time.
"""
