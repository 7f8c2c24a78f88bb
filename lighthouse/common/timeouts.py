"""The ``timeout_ms`` setting and all deadlines derived from it (promise P6)."""

from __future__ import annotations

from dataclasses import dataclass

DEFAULT_TIMEOUT_MS = 60_000
MIN_TIMEOUT_MS = 1_000
MAX_TIMEOUT_MS = 7 * 86_400_000
"""A longer timeout would overflow the socket options derived from it."""
MAX_OUTAGE_MS = 365 * 86_400_000
DEFAULT_BUSY_TIMEOUT_MS = 1_800_000


@dataclass(frozen=True, slots=True)
class Timeouts:
    """Deadlines in milliseconds, derived from ``timeout_ms``.

    A group whose training thread stalls for ``timeout_ms`` while others wait for it is *overdue*, and is evicted.
    The heartbeat timeout is a twelfth of ``timeout_ms``: 5 s at the default of 60 s.
    """

    timeout_ms: int = DEFAULT_TIMEOUT_MS
    outage_limit_ms: int = 3_600_000
    heartbeat_override_ms: int | None = None
    """Overrides the heartbeat timeout that is derived from ``timeout_ms``."""

    def __post_init__(self) -> None:
        if self.timeout_ms < MIN_TIMEOUT_MS:
            raise ValueError(
                f"timeout_ms is {self.timeout_ms}, below the minimum of {MIN_TIMEOUT_MS}: "
                "raise it to the longest time in which a healthy step makes no progress"
            )
        for name, most in (("timeout_ms", MAX_TIMEOUT_MS), ("outage_limit_ms", MAX_OUTAGE_MS)):
            if getattr(self, name) > most:
                days = most // 86_400_000
                raise ValueError(
                    f"{name} is {getattr(self, name)}, more than {days} days: give at most {most}"
                )
        if self.heartbeat_override_ms is not None and not 50 <= self.heartbeat_override_ms <= self.timeout_ms:
            raise ValueError(
                f"heartbeat_timeout_ms is {self.heartbeat_override_ms}: "
                f"give 50 to timeout_ms ({self.timeout_ms}), or leave it out"
            )
        if self.outage_limit_ms < self.timeout_ms:
            raise ValueError(
                f"outage_limit_ms ({self.outage_limit_ms}) is shorter than timeout_ms ({self.timeout_ms}): "
                "raise outage_limit_ms, or lower timeout_ms"
            )

    def for_trainer(self, timeout_ms: int) -> Timeouts:
        """Return the deadlines that a Lighthouse with these settings applies to a trainer that was given ``timeout_ms``.

        A longer timeout overrides the Lighthouse's default, but no other value. The heartbeat limit stays the Lighthouse's.
        """
        if self.timeout_ms != DEFAULT_TIMEOUT_MS or timeout_ms <= self.timeout_ms:
            return self
        timeout_ms = min(timeout_ms, self.outage_limit_ms, MAX_TIMEOUT_MS)
        return Timeouts(timeout_ms, self.outage_limit_ms, self.heartbeat_timeout_ms)

    @property
    def heartbeat_timeout_ms(self) -> int:
        """Silence after which a process counts as lost."""
        return self.heartbeat_override_ms or self.timeout_ms // 12

    @property
    def rank_silence_ms(self) -> int:
        """Silence after which a rank's leader reports it. A shorter heartbeat limit of the Lighthouse does not apply."""
        return max(self.heartbeat_timeout_ms, self.timeout_ms // 12)

    def long_limit_ms(self, busy_timeout_ms: int) -> int:
        """Return how long the last holders of the state may stand still before they are ended (promise P14)."""
        return 2 * max(busy_timeout_ms, self.timeout_ms)

    @property
    def heartbeat_interval_ms(self) -> int:
        """Time between heartbeats: five of them fit into the limit.

        Heartbeats detect only frozen or partitioned groups. A dead process is detected at once by its broken stream.
        """
        return max(50, self.heartbeat_timeout_ms // 5)

    @property
    def configure_ms(self) -> int:
        """The deadline for building a new quorum's communicators and leader mesh."""
        return self.timeout_ms // 4

    @property
    def vote_ms(self) -> int:
        """The deadline for the other groups' votes, counted from this group's vote."""
        return self.timeout_ms // 4

    @property
    def transfer_stall_ms(self) -> int:
        """A state transfer fails if it receives no data for this long. Its total duration is unlimited."""
        return self.timeout_ms // 4

    @property
    def shutdown_ms(self) -> int:
        """The deadline for a graceful shutdown."""
        return self.timeout_ms // 4
