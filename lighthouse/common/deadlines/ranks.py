"""Ranks and quorums."""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Configured, Cost, Deadline

RANKS_MEET = Deadline(
    START_S, "A group's ranks to create their Managers", "The others raise an error.", Cost.PROCESS
)
NAME_RESOLVES = Deadline(
    START_S, "The Lighthouse's host name to resolve", "The Manager raises an error.", Cost.PROCESS
)

LAST_HOLDER_HANGS = Configured(
    "2 x `busy_timeout_ms`",
    3600,
    "A silent leader, or a hung group that may hold the only state",
    "Without the launcher, the group exits.",
    Cost.STATE,
)
GROUP_HANGS = Configured(
    "`busy_timeout_ms`", 1800, "A hung group that the run does not need", "The group exits.", Cost.PROCESS
)
INNER_STEP = Configured(
    "`busy_timeout_ms`",
    1800,
    "A group's ranks to reach the same inner step",
    "The others raise an error.",
    Cost.STATE,
)
OUTAGE = Configured(
    "`outage_limit_ms`",
    3600,
    "An unreachable group that may hold the only state",
    "The run continues from an older state.",
    Cost.STATE,
)
REPLAY = Configured(
    "3 x `timeout_ms` / 4", 45, "A joiner to replay one step", "The joiner exits.", Cost.PROCESS
)

HEARTBEAT = Configured(
    "`timeout_ms` / 12", 5, "A heartbeat of any rank", "Its group is evicted.", Cost.MEMBERSHIP
)
PROGRESS = Configured(
    "`timeout_ms`", 60, "Progress of a group for which others wait", "It is evicted.", Cost.MEMBERSHIP
)
JOIN = Configured(
    "`join_timeout_ms`", 60, "All groups to ask for a quorum", "It forms without the others.", Cost.MEMBERSHIP
)
RESTART = Configured(
    "`restart_timeout_ms`",
    60,
    "All groups to return after a total loss",
    "The others continue.",
    Cost.MEMBERSHIP,
)
RECONNECT = Deadline(0.1, "A group to reconnect to the Lighthouse", "It is evicted.", Cost.MEMBERSHIP)
RESTART_GRACE = Deadline(
    3.0,
    "A group to return after the Lighthouse or all groups were away",
    "It is evicted. On Kubernetes it gets `timeout_ms` / 12 more.",
    Cost.MEMBERSHIP,
)
SLOWEST_GROUP = 4
"""A group may take this many times as long as another for the same work (rule M31)."""
BUSY_GRACE = Deadline(
    5.0,
    "A group that saves or validates, beyond four times as long as another group took for the same",
    "The others continue without it.",
    Cost.MEMBERSHIP,
)
OTHER_LOADS = Deadline(
    START_S / 2,
    "The other groups to load their checkpoint, or three times the duration of one's own load if that is less",
    "The group asks for a quorum.",
    Cost.MEMBERSHIP,
)

BUILD = Configured(
    "`timeout_ms` / 4, or `build_timeout_ms`",
    15,
    "A quorum's communicators",
    "A new quorum tries again with twice the limit, up to 16 times the first.",
    Cost.NOTHING,
)
MESH = Configured(
    "3 x `timeout_ms` / 16", 11.25, "The leaders to connect", "A new quorum forms.", Cost.NOTHING
)
"""This limit does not grow. A connection takes a few round trips, and over a cut link healthy groups wait all of it."""
REDUCTION = Configured(
    "`timeout_ms`", 60, "A step's gradients to move", "A new quorum repeats the reduction.", Cost.NOTHING
)
VOTES = Configured(
    "`timeout_ms` / 4", 15, "The other groups' votes", "A new quorum decides the step.", Cost.NOTHING
)
LINK_TEST_FLOOR = Deadline(
    2.0, "A link test, however short `timeout_ms` is", "The test has failed.", Cost.MEMBERSHIP
)
LINK_TEST = Configured(
    "max(`timeout_ms` / 4, 2 s)",
    15,
    "The data of a link test to move, once its communicator is built",
    "The test has failed.",
    Cost.MEMBERSHIP,
)
SLOW_LINK_TEST = Configured(
    "max(`timeout_ms` / 12, 2 s), or four times the slowest test that has passed",
    5,
    "A link test in the first search, once another has passed",
    "The test has failed. A group that is left out gets the full time 5 s later.",
    Cost.MEMBERSHIP,
)
GIVE_UP = Configured(
    "`busy_timeout_ms`, at most `outage_limit_ms`",
    1800,
    "A quorum that works, while quorums or link tests keep failing",
    "The run saves, and ends so that the scheduler can try again.",
    Cost.STATE,
)
BOUNDARY = Deadline(
    0.2, "Members to finish a step before a quorum change", "They repeat its reduction.", Cost.NOTHING
)

LEAVE = Configured(
    "`timeout_ms` / 4",
    15,
    "The Lighthouse or a joiner to release a group that was asked to leave",
    "It leaves anyway.",
    Cost.STATE,
)
LEAVE_IN_A_WAIT = Deadline(
    0.4, "Other groups, in a group that was asked to leave", "It leaves anyway.", Cost.PROCESS
)
LAST_SYNC = Configured(
    "`launch.stop_grace_s` x 3 / 4",
    11.25,
    "The next sync, in a DiLoCo group that was asked to leave",
    "It leaves with the state of the sync before.",
    Cost.PROCESS,
)
RESTART_ORDER = Deadline(
    2.0, "The order to restart a single rank, after an exception", "The rank exits.", Cost.PROCESS
)
"""The launcher detects a death within milliseconds, so if no order arrives, the exception is this rank's own."""
RESTART_ORDER_AFTER_A_DEATH = Deadline(
    30.0, "The order to restart a single rank, after another rank has failed", "The rank exits.", Cost.PROCESS
)
"""A rank that raises breaks its connections at once, but the order follows only its exit: after ``RESTART_ORDER``, its
exit handlers, and the release of its memory.
"""
UNWIND = Deadline(60.0, "A rank that has outlived its group to unwind", "The rank exits.", Cost.PROCESS)
"""The launcher's own deadline expires first."""
RELEASE_MODEL = Deadline(
    5.0,
    "The threads of a surviving rank to release its model",
    "It warns, and builds the next one.",
    Cost.NOTHING,
)
SCRIPT_THREADS = Deadline(
    5.0, "The script's threads after an unhandled exception", "The rank exits.", Cost.PROCESS
)
COMPONENT_ENDS = Deadline(0.5, "Each thread of an exiting rank", "The exit continues.", Cost.NOTHING)
LAST_EVENTS = Deadline(
    0.5, "The Lighthouse to take a rank's last events", "The dashboard lacks them.", Cost.REPORT
)
