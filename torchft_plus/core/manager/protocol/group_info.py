"""The settings of a step core."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import LinkTestInfo, Process
from lighthouse.common.reservations import Code
from lighthouse.common.timeouts import DEFAULT_BUSY_TIMEOUT_MS
from torchft_plus.core.config.options import DEFAULT_NONFINITE_STEPS, DEFAULT_SPIKE_FACTOR
from torchft_plus.core.manager.protocol.step_limit import FLOOR_MS
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE, TreeShape
from torchft_plus.core.process import deadlines
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """The settings that are fixed for one incarnation of a group."""

    process: Process
    job_id: str
    address: str
    """Peer service of the leader, host:port."""
    group_world_size: int
    min_replica_size: int = 1
    windowed: bool = False
    """A step is a window of many inner steps. While nothing is posted, changes need not wait for a step boundary."""
    busy_timeout_ms: int = DEFAULT_BUSY_TIMEOUT_MS
    """How long the group may go without a step while other groups wait for it."""
    has_watchdog: bool = False
    """Our launcher has started the group, so its watchdog decides when a hang ends it (rule M9)."""
    build_timeout_ms: int | None = None
    """The first limit for building a quorum's communicators. None: ``Timeouts.configure_ms``."""
    max_nonfinite_steps: int = DEFAULT_NONFINITE_STEPS
    """The limit on consecutive steps with infinite or NaN gradients."""
    on_spike: str = "report"
    spike_factor: float = DEFAULT_SPIKE_FACTOR
    """See ``Options`` for these two."""
    exact_sums: bool = False
    """A step that lacks a micro-batch is skipped, since the missing ones depend on the assignment (rule M13)."""
    early_eviction: str = "auto"
    """See ``Options``."""
    limit_floor_ms: int = FLOOR_MS
    """The least value of the learned limit (rule M20)."""
    has_state: bool = True
    """False if the group has not loaded or initialised a valid state, because it will fetch one from peers."""
    version: int = 0
    """The version of the program, or 0 if the run cannot be updated."""
    canary: bool = False
    """With a constant batch, the group must pass an audit before its gradients count (rule M14)."""
    predecessor: str = ""
    """The running incarnation of this group that this one will replace (rule M26), or empty."""
    tree: TreeShape = DEFAULT_SHAPE
    batch: pb.BatchPolicy = field(default_factory=pb.BatchPolicy)
    state_addresses: tuple[str, ...] = ()
    """As in ``PeerHello``. Unless ``state_interfaces`` says otherwise, the last IP address is that of the rank's host."""
    stop_grace_ms: int = deadlines.DEFAULT_STOP_GRACE_MS
    """How long the group can count on after it was asked to leave."""
    hosts: tuple[str, ...] = ()
    """The name of each rank's machine."""
    accepted: frozenset[Code] = frozenset()
    """The differences from the stock job that the user accepts."""

    @property
    def least_groups(self) -> int:
        """The size of the smallest quorum in which this group takes steps."""
        needed_by_batch = self.batch.shards if self.batch.wait else 0
        return max(self.min_replica_size, needed_by_batch)

    def link_test_info(self, timeout_ms: int) -> LinkTestInfo:
        """Return what a hello says about this group's part in link tests."""
        return LinkTestInfo(self.least_groups, max(self.busy_timeout_ms, timeout_ms), self.hosts)

    def siblings_of(self, rank: int) -> list[str]:
        """Return the state servers of the ranks on the host of ``rank``, beginning with its own."""
        rotated = self.state_addresses[rank:] + self.state_addresses[:rank]
        servers = [addresses.rpartition(",")[2] for addresses in rotated]
        hosts = [server.rpartition(":")[0] for server in servers]
        return [server for server, host in zip(servers, hosts, strict=True) if host == hosts[0]]
