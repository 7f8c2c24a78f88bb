"""What a scheduler says of the run's hosts, and what it can do with them. Pure.

A *host* is a name that lasts as long as the run. The scheduler may back it with several machines in turn, such as one pod
after another. Each of those is an *instance* of the host.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

Allocation = tuple[str, ...]
"""The hosts that the scheduler grants and takes back together, such as those of one job."""


class HostPhase(Enum):
    """The state of a host in its scheduler."""

    RELEASED = "released"
    """The scheduler has no request for it."""
    QUEUED = "queued"
    """It waits for the scheduler, which may take any length of time."""
    STARTING = "starting"
    """It has a node, on which no agent can run yet."""
    RUNNING = "running"
    GONE = "gone"
    """Its instance has ended or is being ended, and the scheduler does not start another by itself."""


class Cause(Enum):
    """Why a host is gone, which decides whether it is requested again."""

    LOST = "lost"
    """The cluster has taken it, as in a preemption or the failure of a node."""
    FAILED = "failed"
    """It was refused, has failed, or has reached its time limit. The next request may end in the same way."""
    CANCELLED = "cancelled"
    """Somebody has cancelled it on purpose."""


class HostAvailability(Enum):
    """What a group that needs a host may expect."""

    PRESENT = "present"
    """The host has a node, or nothing else is known. The wait for its agent has a deadline."""
    ARRIVING = "arriving"
    """Like PRESENT, but it has just left the queue. So its agent is expected, even if the last one was lost."""
    QUEUED = "queued"
    """The scheduler has it in its queue, or is about to be asked again. That wait has no deadline."""
    HOPELESS = "hopeless"
    """It is gone for good, or the requests for it keep failing."""


@dataclass(frozen=True, slots=True)
class HostStatus:
    """The scheduler's last word on one host."""

    phase: HostPhase
    reason: str = ""
    """Why it waits or is gone, as a clause such as "job 7 was preempted"."""
    node: str = ""
    """The name under which the cluster's administrators know the machine."""
    instance: str = ""
    """Tells the host's instances apart, for example by a job's ID."""
    cause: Cause = Cause.LOST
    """Has a meaning only in the phase GONE."""

    @property
    def is_held(self) -> bool:
        """Whether the scheduler has granted the host, or will do so without another request."""
        return self.phase not in (HostPhase.RELEASED, HostPhase.GONE)

    @property
    def has_node(self) -> bool:
        """Whether the scheduler has granted the host, and has not begun to take it away."""
        return self.phase in (HostPhase.STARTING, HostPhase.RUNNING)


@dataclass(frozen=True, slots=True)
class Offer:
    """What a backend can do with the hosts of one run."""

    allocations: tuple[Allocation, ...] = ()
    """Those that it can request, in the order of preference. A host in none of them is fixed."""
    can_release: bool = False
    """Whether it can also give them back."""
    can_replace: bool = False
    """Whether it can end a host's instance and get another."""


@dataclass(frozen=True, slots=True)
class Protection:
    """The hosts that planned maintenance, such as the drain of a node, must spare."""

    hosts: frozenset[str] = frozenset()
    """The hosts of the groups that train. Any other host may be taken."""
    may_take_one: bool = True
    """False while a group is on its way back, so that the next one leaves only when that one trains again."""
    has_only_copy: bool = False
    """Whether these hosts have trained, and no checkpoint is known. The run then never gives them up of its own accord."""
