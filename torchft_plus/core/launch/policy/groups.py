"""The restart policy's state for one replica group. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from torchft_plus.core.launch.policy.budgets import Budget, Host
from torchft_plus.core.launch.policy.faults import Fault, StepFault
from torchft_plus.core.launch.policy.incarnation import Departure, SupervisedIncarnation


class Phase(Enum):
    """The state of a group's processes."""

    WAITING = "waiting to start"
    WAITING_FOR_HOST = "waiting for a host"
    RUNNING = "running"
    STOPPING = "asked to end"
    KILLED = "killed"
    FINISHED = "finished"
    STOPPED = "stopped with the run"
    GIVEN_UP = "given up"
    IDLE = "not part of the run"


WAITS = (Phase.WAITING, Phase.WAITING_FOR_HOST)
ACTIVE = (Phase.RUNNING, Phase.STOPPING)
ENDED = (Phase.FINISHED, Phase.STOPPED, Phase.GIVEN_UP, Phase.IDLE)


@dataclass(slots=True)
class SupervisedGroup:
    """What the policy knows of one replica group, across its incarnations.

    The names of the fields are keys of ``launcher.json`` (see ``save_fields``), so they must not change.
    """

    replica_id: str
    hosts: list[Host]
    """Empty while the group is idle, and until it has been given hosts."""
    budget: Budget
    """Its recent failures. Unlike ``failures``, progress does not reset it."""
    suspect: Host
    """The host on which the group's last failure began. ``Placement`` resets it when the group's hosts change."""
    phase: Phase = Phase.WAITING
    until_ms: int | None = 0
    """When the phase expires. It is None in the ``ENDED`` phases, and while a group runs undisturbed.

    RUNNING expires only while ranks unwind, after one has exited, and at the end of training.
    """
    failures: int = 0
    """Failures in a row without progress. New hosts after a failure reset it too. It never exceeds ``max_restarts`` + 1."""
    fault_step: int = 0
    """The step after which its program has last crashed or hung, or 0."""
    faults_at_step: int = 0
    """How often since its last progress the program has crashed or hung after ``fault_step``."""
    output_refusals: int = 0
    """How many starts in a row have refused the run's own output."""
    fault_cause: str = ""
    """The cause of its last fault since its last progress."""
    outage_until_ms: int | None = None
    """Until when its failures may be due to a passing outage. None if its program has not failed since its last progress."""
    outage_restarts: int = 0
    """Its restarts since its last progress that were made in that hope."""
    moved: bool = False
    """Whether it has moved to another host since its last progress. If it fails there too, the hosts are not to blame."""
    has_standby: bool = False
    """Whether a standby has been ordered, and is not known to have exited. Never true in the ``ENDED`` phases."""
    standby_failures: int = 0
    """Number of standbys that have failed since the last promotion."""
    has_started: bool = False
    """Whether the policy has ever started it."""
    lacks_hosts: bool = False
    """Whether it was given up only because it found no host in time. It returns if one arrives after all."""
    has_trained: bool = False
    """Whether any incarnation has made progress. If so, a later configuration error is treated as transient."""
    refused: bool = False
    """Whether its last incarnation trained and then exited with status 2. If every group did, the script was rejected."""
    is_new: bool = False
    """Whether an operator has added it, and it has not trained yet. If it never does, the run continues without it."""
    moved_for_speed: bool = False
    """Whether it has moved because it was slow. It does so only once, since its data may be the cause."""
    slow_note: str = ""
    """What was last reported about its slowness."""
    restarted_for_link: bool = False
    moved_for_link: bool = False
    """Which repairs it has had because it failed the link tests."""
    repairs_renewed_ms: int = 0
    """From when a new fault gets both repairs again, if the group has trained since."""
    successor_hosts: list[Host] = field(default_factory=list[Host])
    """Empty unless a successor is running."""
    successor_until_ms: int | None = None
    vacated: list[tuple[Host, Host, str]] = field(default_factory=list[tuple[Host, Host, str]])
    """Until a predecessor has exited: each of its hosts, the new one, and why the old one is given up, if it is."""
    incarnation: SupervisedIncarnation = field(default_factory=SupervisedIncarnation)

    @property
    def has_notice(self) -> bool:
        """Whether one of its hosts has a preemption notice."""
        return any(host.notice_ms is not None for host in self.hosts)

    @property
    def is_wanted(self) -> bool:
        """Whether the group is meant to run, even if it cannot."""
        return self.phase is not Phase.IDLE and not self.incarnation.departs(Departure.REMOVED)

    @property
    def is_live(self) -> bool:
        """Whether the group runs or will be started, and is meant to stay."""
        return self.is_wanted and self.phase not in ENDED

    @property
    def awaits_hosts(self) -> bool:
        """Whether it would start if it had its hosts."""
        return self.phase in WAITS or self.lacks_hosts

    @property
    def awaits_removal(self) -> bool:
        """Whether the group was removed, and trains on until a group that stays has shown that it can."""
        return (
            self.phase is Phase.RUNNING
            and self.incarnation.departs(Departure.REMOVED)
            and not self.incarnation.finishing
        )

    @property
    def host_names(self) -> tuple[str, ...]:
        """The names of the group's hosts, in rank order."""
        return tuple(host.name for host in self.hosts)

    @property
    def is_left_out(self) -> bool:
        """Whether it runs, but fails the link tests, while other groups hold the newest state."""
        suspicion = self.incarnation.suspicion
        return self.phase is Phase.RUNNING and suspicion is not None and suspicion.is_dispensable

    @property
    def trains(self) -> bool:
        """Whether the current incarnation is running, has contributed to a new step, and is not left out."""
        return self.phase is Phase.RUNNING and self.incarnation.progressed and not self.is_left_out

    def count_fault(self, fault: Fault) -> None:
        """Count a failure that its program has caused."""
        self.fault_cause = fault.cause.rstrip(".")
        if isinstance(fault, StepFault):
            self.faults_at_step = self.faults_at_step + 1 if fault.step == self.fault_step else 1
            self.fault_step = fault.step
            self.output_refusals = 0
        else:
            self.output_refusals = self.output_refusals + 1 if fault.refuses_output else 0

    def forget_faults(self) -> None:
        """Forget its faults, because they have passed, or may have had another cause."""
        self.fault_step = 0
        self.faults_at_step = 0
        self.output_refusals = 0
        self.fault_cause = ""

    def may_be_in_outage(self, now_ms: int) -> bool:
        """Return whether it is too early to conclude anything from its failures."""
        return self.outage_until_ms is not None and now_ms < self.outage_until_ms

    def end_outage(self) -> None:
        """Give its next fault the full time to pass."""
        self.outage_until_ms = None
        self.outage_restarts = 0

    def deadline_ms(self) -> int | None:
        """Return when the phase expires, allowing time for a save or a validation."""
        if self.until_ms is not None and self.phase in ACTIVE:
            return max(self.until_ms, self.incarnation.busy_until_ms)
        return self.until_ms
