"""Saves, loads and barriers."""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Configured, Cost, Deadline

SILENCES = 5
"""Outside the steps, a connected process may be silent for this many ``timeout_ms``."""

OTHER_RANKS = Configured(
    "`busy_timeout_ms` + `timeout_ms`, at least 30 min at start-up",
    1860,
    "The other ranks of the group, in a save or a load",
    "The rank raises an error.",
    Cost.STATE,
)
LEADERS_DECISION = Configured(
    "2 x `busy_timeout_ms` + 7 x `timeout_ms`",
    4020,
    "Rank 0, while it waits in a barrier or for the last save",
    "The rank raises an error.",
    Cost.STATE,
)
CAUSE_OF_FAILURE = Deadline(
    2.0,
    "The news of a dead rank, after a collective within the group has failed",
    "The collective's own error is raised.",
    Cost.REPORT,
)
FIRST_WRITER = Deadline(
    START_S,
    "Group 0 and the Lighthouse, in a barrier before the job's first step",
    "The group warns, and passes the barrier.",
    Cost.NOTHING,
)
RETURNING_WRITER = Configured(
    "`timeout_ms`",
    60,
    "Group 0 in a barrier before the first step, if it has failed to start, "
    "has died in a run with no step left, or the job has trained before",
    "The group warns, and passes the barrier.",
    Cost.NOTHING,
)
OTHER_LEAVERS = Deadline(
    5.0,
    "The other groups to leave too, or to take a step, when a group has left with the state",
    "It saves without them.",
    Cost.NOTHING,
)
OTHER_DIGESTS = Deadline(
    15.0,
    "Another group's digest before a save, beyond twice the duration of one's own",
    "The group warns, and saves without a comparison.",
    Cost.NOTHING,
)
LATE_GROUP = Deadline(
    2.0, "A group to begin its part of an evaluation", "Another group takes it.", Cost.NOTHING
)
OTHER_PARTS = Deadline(
    5.0,
    "The other groups' parts of an evaluation, beyond three times the duration of one's own",
    "The group computes them too.",
    Cost.NOTHING,
)
OTHER_GROUPS = Configured(
    "`busy_timeout_ms`",
    1800,
    "A live group, in a barrier after the first step, or in the last save",
    "The group warns, and continues its script.",
    Cost.NOTHING,
)
FINISHING_GROUPS = Deadline(
    1800.0,
    "A framework's script to end after training, while a restarted group has only an older state",
    "That group trains the last steps again, and may write the output at the same time.",
    Cost.CHECKPOINT,
)
SILENT_AT_END = Configured(
    f"{SILENCES} x `timeout_ms`",
    300,
    "A silent group or Lighthouse, after the last step",
    "The others continue. One takes over from a silent writer.",
    Cost.NOTHING,
)
ABSENT_GROUP = Configured(
    "`timeout_ms` / 12, at least 2 s",
    5,
    "A disconnected group, in a barrier or the last save",
    "The others continue. One takes over from the writer.",
    Cost.NOTHING,
)
ABSENT_LIGHTHOUSE = Configured(
    "`timeout_ms` / 4",
    15,
    "The Lighthouse in a barrier between steps, or a dead one after the last step",
    "The group warns, and does not wait for the writer.",
    Cost.NOTHING,
)
WRITERS_REPORT = Deadline(
    3.0, "The Lighthouse, before the writer's last save", "The writer saves without it.", Cost.NOTHING
)
BARRIER_THREAD = Deadline(1.0, "The thread that reports saves, at exit", "The process exits.", Cost.NOTHING)
EARLIER_WRITE = Deadline(
    15.0,
    "The last background write, in a periodic save; longer if earlier writes were slow",
    "Periodic saves are skipped and reported until it ends.",
    Cost.CHECKPOINT,
)
CHECKPOINT_PROCESS = Deadline(
    5.0, "A killed checkpoint process of TorchTitan to exit", "A new one starts anyway.", Cost.NOTHING
)
LAST_EVALUATION = Deadline(
    2.0,
    "An evaluation to end, in a group that was asked to leave",
    "It is interrupted after its next batch.",
    Cost.NOTHING,
)
RANKS_IN_EVALUATION = Deadline(
    8.0,
    "The other ranks to end their batch of that evaluation, in the last of four attempts",
    "The group completes the evaluation before it leaves.",
    Cost.NOTHING,
)
RANKS_IN_WINDOW = Deadline(
    8.0,
    "The other ranks to end their inner step when a DiLoCo group leaves, in the last of four attempts",
    "The ranks leave at the end of the window.",
    Cost.NOTHING,
)
LISTING = Deadline(
    10.0,
    "The list of checkpoints, in a restarted group whose peers hold the state",
    "The group fetches their state.",
    Cost.NOTHING,
)
SILENT_OWNER = Deadline(
    45.0,
    "A heartbeat of the launch that owns the checkpoint folder, in a second launch",
    "The second launch takes the folder. If the first was only paused, it ends without saving.",
    Cost.PROCESS,
)
RELEASE_OF_FOLDER = Deadline(
    5.0,
    "A group's last changes to the records of its checkpoint folder, at exit",
    "The next launch may have to wait until the group's claim is silent.",
    Cost.NOTHING,
)
CHECKPOINT_BACKUP = Deadline(
    3.0,
    "Hard links to the checkpoints, before a group starts and around a save",
    "They are made in the background, so a script that clears its output folder may be faster.",
    Cost.CHECKPOINT,
)
LAST_SWEEP = Deadline(
    60.0, "The removal of lost hosts' links to checkpoints, at the end", "They remain.", Cost.NOTHING
)
AUTOSAVE_MARKER = Deadline(
    120.0,
    "A file of the writer to appear in another group's view of the autosave folder",
    "The group warns that the folder is not shared.",
    Cost.REPORT,
)
AUTOSAVE_REMOVAL = Configured(
    "`timeout_ms`",
    60,
    "The launcher to remove a finished run's autosaves",
    "It names the folder, and exits.",
    Cost.NOTHING,
)
BACKGROUND_WRITE = Configured(
    "`busy_timeout_ms`",
    1800,
    "A background write, at shutdown or before a save that cannot be skipped",
    "The checkpoint is reported as not written.",
    Cost.CHECKPOINT,
)
UNFINISHED_FILES = Configured(
    "`busy_timeout_ms`",
    1800,
    "Another group to complete its checkpoint",
    "The next save removes its files.",
    Cost.CHECKPOINT,
)
LAST_METRICS = Deadline(
    60.0, "TensorBoard or W&B to take TorchTitan's last metrics", "They are dropped.", Cost.REPORT
)
