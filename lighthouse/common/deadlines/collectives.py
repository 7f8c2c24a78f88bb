"""Collectives"""

from __future__ import annotations

from lighthouse.common.deadlines import Configured, Cost, Deadline

BETWEEN_GROUPS = Configured(
    "2 x `timeout_ms`",
    120,
    "Progress of a collective between groups",
    "The step is reduced again in a new quorum.",
    Cost.NOTHING,
)
WITHIN_GROUP = Configured(
    "`busy_timeout_ms` + `timeout_ms`",
    1860,
    "The other ranks of a group, in one of our collectives or TorchTitan's",
    "The rank raises an error.",
    Cost.STATE,
)
EXCHANGE = Deadline(
    3600,
    "The other side of a state transfer over the communicator, if no step's deadline has ended the wait",
    "The state is fetched again in a new quorum.",
    Cost.NOTHING,
)
BUILD_MARGIN = Deadline(
    0.5,
    "A communicator's build to report its own timeout",
    "The error does not name the missing peer.",
    Cost.REPORT,
)
LAST_RESULTS = Deadline(
    0.05,
    "Results from a gloo peer that has closed its connection",
    "The step is reduced again in a new quorum.",
    Cost.NOTHING,
)
GLOO_OWN_TIMEOUT = Deadline(
    5,
    "gloo's own timeout to end an aborted operation, if it is due that soon",
    "If it is due later, we wake gloo's thread at once.",
    Cost.NOTHING,
)
GLOO_CLOSE = Deadline(
    0.001, "A message that nobody sends, after an abort", "gloo closes its connections.", Cost.NOTHING
)
GLOO_ABORT = Deadline(
    5,
    "gloo to end the operations of an aborted communicator, in addition to `timeout_ms`",
    "They fail, and gloo keeps their threads and tensors.",
    Cost.NOTHING,
)
LAUNCH = Deadline(
    2,
    "NCCL to launch our collective before the script's next one",
    "This step continues without a fixed order of launches.",
    Cost.NOTHING,
)
REVOKE = Deadline(
    2,
    "An NCCL call to return, or the peers' kernels to stop, after a failure",
    "The communicator is aborted, which may fault a group on the same machine.",
    Cost.PROCESS,
)
KERNELS_STOP = Deadline(
    10,
    "The kernels of a failed communicator to end",
    "Training continues without waiting for them.",
    Cost.NOTHING,
)
FREE_MEMORY = Deadline(
    10,
    "An old communicator or torch's cache to be freed, if GPU memory is short",
    "The new communicator tries with the memory that is free.",
    Cost.NOTHING,
)
STUCK_KERNEL = Deadline(
    1800,
    "A kernel that still runs after its abort",
    "The rank exits with status 75.",
    Cost.STATE,
)
CLOSE = Deadline(
    1,
    "The threads, kernels and peers of a communicator that is being closed",
    "The rank continues without them.",
    Cost.NOTHING,
)
GLOO_EXIT = Deadline(2, "gloo's threads, at exit", "The process exits without them.", Cost.NOTHING)
ABANDONED_CALLS = Deadline(
    0.2, "Abandoned library calls, at exit", "The process exits without them.", Cost.NOTHING
)
DESTRUCTORS = Deadline(
    300,
    "C++ destructors after Python has ended, if an abandoned library call is still blocked",
    "SIGALRM ends the process.",
    Cost.PROCESS,
)
