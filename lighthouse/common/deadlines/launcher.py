"""The launcher and its agents.

Their loops measure these limits on a clock that does not count their own pauses.
"""

from __future__ import annotations

from lighthouse.common.deadlines import START_S, Configured, Cost, Deadline

OUTAGE_DELAYS = 6
PASSING_OUTAGE = Configured(
    f"{OUTAGE_DELAYS} x `launch.restart_delay_max_ms`",
    180.0,
    "An error to pass that ends each restart of a group",
    "The group may be abandoned, or the run ends if all groups have the error.",
    Cost.PROCESS,
)

# --- the watchdog -------------------------------------------------------------------------------------------

EVICTED_GROUP = Configured(
    "`timeout_ms`, unless `launch.evicted_timeout_s` is set",
    60.0,
    "An evicted group or its silent host, while another group runs with its state",
    "The group is killed and restarted.",
    Cost.PROCESS,
)
HUNG_GROUP = Configured(
    "2 x `busy_timeout_ms`, unless `launch.hang_timeout_s` is set",
    3600.0,
    "Progress of a stuck group that may hold the only state, or write the output",
    "The group is killed, and the run may restart from its last checkpoint.",
    Cost.STATE,
)
QUIET_GROUP = Deadline(
    10.0, "An event from a group", "The launcher asks the Lighthouse for its heartbeats.", Cost.NOTHING
)
FIRST_MANAGER = Configured(
    "3 x `busy_timeout_ms`, or `launch.hang_timeout_s` + `busy_timeout_ms`",
    5400.0,
    "Progress of a group that has never trained, before it creates its Manager",
    "The group is killed and restarted.",
    Cost.PROCESS,
)
REHEARSAL_STAGE = Configured(
    "3 x `busy_timeout_ms`",
    5400.0,
    "The next step that a stage of a rehearsal needs",
    "The rehearsal fails, and the job saves and stops.",
    Cost.PROCESS,
)
REHEARSAL_FAULT = Deadline(
    30.0,
    "The first effect of a rehearsal's dead link, while its group goes on training",
    "The rehearsal ends without the stages of that fault.",
    Cost.CALL,
)
REHEARSAL_STOCK_JOB = Configured(
    "3 x `busy_timeout_ms`",
    5400.0,
    "The ten steps of a rehearsal's stock job",
    "It is stopped, and the steps that it has taken are compared.",
    Cost.PROCESS,
)
FROZEN_LIGHTHOUSE = Configured(
    "max(`timeout_ms` / 4, 5 s)",
    15.0,
    "Any answer of the launcher's own Lighthouse",
    "It is restarted with its store.",
    Cost.PROCESS,
)
LIGHTHOUSE_CALL = Deadline(
    1.0,
    "The Lighthouse to answer one call of the launcher",
    "The launcher calls again later, and gives a report twice the time.",
    Cost.NOTHING,
)

# --- starting -----------------------------------------------------------------------------------------------

SLOW_START = Deadline(
    30.0, "The Lighthouse, a host or a first Manager", "The launcher says what it waits for.", Cost.NOTHING
)
LISTEN = Deadline(
    START_S,
    "The launcher's Lighthouse and servers to listen",
    "The run does not start. A restarted Lighthouse is restarted again.",
    Cost.PROCESS,
)
HOST_START = Configured(
    "`launch.host_start_s`",
    300.0,
    "An agent to connect, once its host has left the scheduler's queue",
    "Its group moves to a spare, or waits for the host.",
    Cost.PROCESS,
)
LOADING_HOST = Deadline(
    START_S,
    "A connected but silent host with ranks, before the first step",
    "Its group restarts on a spare, or when the host is back.",
    Cost.PROCESS,
)
HOST_WAIT = Configured(
    "`launch.host_wait_s`",
    1800.0,
    "A host for a group that is not running, unless one is in the scheduler's queue",
    "The group is left out until a host arrives. The run ends if too few groups remain.",
    Cost.PROCESS,
)
CANCELLED_HOSTS = Deadline(
    10.0,
    "A user who has cancelled one of the run's jobs to cancel the others",
    "The launcher requests that job again.",
    Cost.NOTHING,
)
HOST_CHECK = Configured(
    "`launch.host_check_timeout_s`, doubled after each expiry",
    300.0,
    "`launch.host_check`",
    "The host is not used until a later check passes.",
    Cost.PROCESS,
)
HOST_CHECK_ANSWER = Deadline(30.0, "An agent's answer to a check", "The launcher asks again.", Cost.NOTHING)
ZYGOTE_IMPORTS = Deadline(600.0, "The zygote's imports", "Ranks start without it.", Cost.NOTHING)
FIRST_STEPS = Deadline(
    10.0, "A patched command's first steps", "A second zygote begins to repeat its imports.", Cost.NOTHING
)
FORK = Deadline(5.0, "The zygote to fork a rank", "The rank starts without it.", Cost.NOTHING)
SUCCESSOR = Configured(
    "`launch.successor_timeout_s`", 1800.0, "A successor to catch up", "It is killed.", Cost.PROCESS
)

# --- hosts --------------------------------------------------------------------------------------------------

SILENT_AGENT = Configured(
    "max(`timeout_ms` / 12, 1 s)",
    5.0,
    "An agent's report",
    "A host without ranks is not used until it is back.",
    Cost.NOTHING,
)
SILENT_LAUNCHER = Deadline(
    3.0,
    "The launcher's answer to an agent",
    "The agent connects again, and waits up to four times as long.",
    Cost.NOTHING,
)
OUTAGE = Configured(
    "`outage_limit_ms`",
    3600.0,
    "A launcher and an agent to hear each other",
    "The host's ranks leave and save, and the agent exits.",
    Cost.STATE,
)
NOTICE_COMMAND = Deadline(
    10.0,
    "`launch.notice_command`, unless `launch.notice_every_s` is longer",
    "It is killed, and gets twice the time in the next try.",
    Cost.NOTHING,
)
NOTICE_OVERTIME = Deadline(
    60.0, "A host to go after its notice has run out", "It is used again.", Cost.NOTHING
)
SLURM_COMMAND = Deadline(
    START_S, "A SLURM command", "The run does not start, or requests its nodes again.", Cost.CALL
)
SLURM_CONTROLLER = Deadline(
    300.0,
    "SLURM's controller, before and after a launcher in a job of its own",
    "The batch job fails.",
    Cost.CALL,
)
NODE_STEP = Deadline(
    5.0,
    "A node's step in a run of one SLURM job to read an order, after two of its looks were due",
    "The batch script starts another step, which ends if the first one lives.",
    Cost.NOTHING,
)
RESULT_FETCH = Deadline(
    START_S,
    "The batch script to fetch an exit status for which the run folder has no room",
    "The launcher's step ends without a status.",
    Cost.CALL,
)
MONARCH_CALL = Deadline(START_S, "Monarch to start an agent", "The launcher tries again.", Cost.NOTHING)
OTHER_NODE = Deadline(
    60.0,
    "SLURM to start a group's new Monarch job on other nodes than the one that has failed",
    "The job is submitted again for any node.",
    Cost.NOTHING,
)
HOST_POD = Deadline(
    START_S,
    "The unreachable node of a host's pod, unless the others train without its group",
    "Kubernetes replaces the pod.",
    Cost.STATE,
)
UNACCEPTED_POD = Deadline(
    60.0, "A Kubernetes node to take a host's new pod", "The launcher deletes the pod.", Cost.PROCESS
)
OTHER_CONTAINERS = Deadline(
    30.0,
    "The other containers of a pod whose agent or launcher has exited",
    "Kubernetes kills them.",
    Cost.PROCESS,
)
SILENT_WATCH = Deadline(
    40.0, "Data on a watch of Kubernetes objects", "The launcher connects again.", Cost.NOTHING
)
SERVICE_POD = Deadline(
    15.0, "The unreachable node of a pod that runs no host", "Kubernetes replaces the pod.", Cost.PROCESS
)

# --- stacks -------------------------------------------------------------------------------------------------

STACK_ANSWER = Deadline(
    1.0, "A rank to send its stacks", "The agent tries faulthandler, then py-spy.", Cost.NOTHING
)
PY_SPY = Deadline(2.5, "py-spy", "That rank's stack is missing.", Cost.REPORT)
HOST_STACKS = Deadline(6.0, "A host's stacks", "The others are reported without them.", Cost.REPORT)

# --- ending -------------------------------------------------------------------------------------------------

FINISH = Configured(
    "`launch.finish_timeout_s`",
    14_400.0,
    "A script to end after the last step",
    "It is killed. If it writes the output, the status is 8.",
    Cost.STATE,
)
LAST_HOLDERS = Configured(
    "`busy_timeout_ms`",
    1800.0,
    "Groups to finish their step after a stop or a signal, and then to save",
    "They are killed.",
    Cost.STATE,
)
STOP_GRACE = Configured(
    "`launch.stop_grace_s`",
    15.0,
    "Ranks to exit after `launch.deadline_s`, or after a stop if they keep taking steps",
    "They are killed.",
    Cost.STATE,
)
LEFT_BEHIND = Configured(
    "`launch.stop_grace_s`",
    15.0,
    "Ranks to unwind, or workers and groups that are behind to end with the run",
    "They are stopped.",
    Cost.PROCESS,
)
REPLACED_GROUP = Configured(
    "`busy_timeout_ms`", 1800.0, "A replaced or removed group to exit", "It is killed.", Cost.PROCESS
)
KILLED_RANK = Deadline(
    30.0,
    "A killed rank to disappear",
    "Its group restarts on a spare, or when the process has gone.",
    Cost.NOTHING,
)
CLEAN_UP = Deadline(
    5.0,
    "A thread, agent or helper process that was told to end",
    "It is killed or left behind.",
    Cost.NOTHING,
)
LAST_LOOK = Deadline(
    3.0,
    "The folder of the checkpoints, before the verdict of an unfinished run",
    "The verdict names the newest save that was reported.",
    Cost.REPORT,
)
RELEASE_HOSTS = Deadline(
    30.0, "The scheduler to take its hosts back", "The launcher exits without that.", Cost.NOTHING
)

# --- commands -----------------------------------------------------------------------------------------------

UPDATE_ANSWER = Deadline(
    90.0,
    "The launcher's answer to `torchft-plus update`",
    "The command fails, and training continues.",
    Cost.CALL,
)
CHAOS_RECOVERY = Deadline(
    600.0,
    "The recovery from a fault of `torchft-plus chaos`",
    "The command fails and stops its run.",
    Cost.CALL,
)
