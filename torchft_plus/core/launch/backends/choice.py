"""Creates the fleet of hosts that ``launch.backend`` selects."""

from __future__ import annotations

import pkgutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from lighthouse.common.events import EventLog
from lighthouse.common.security import Security
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.backends.base import Backend, BackendContext
from torchft_plus.core.launch.cluster.fleet import Fleet, LocalFleet
from torchft_plus.core.launch.cluster.remote_fleet import RemoteFleet
from torchft_plus.core.launch.events.event_follower import EventFollower


def make_fleet(
    run: RunFile,
    folder: Path,
    environment: Mapping[str, str],
    security: Security,
    events: EventLog,
    follower: EventFollower,
    earlier_hosts: Sequence[str],
) -> Fleet:
    """Create a ``LocalFleet`` or a ``RemoteFleet``. Raises ConfigError."""
    if run.launch.is_local:
        return LocalFleet(run, folder, follower.environment, events, follower)
    make = pkgutil.resolve_name(run.launch.cluster.traits.factory)
    backend: Backend = make(BackendContext(run, folder, environment, adopts=bool(earlier_hosts)))
    try:
        return RemoteFleet(run, folder, environment, security, backend, follower, earlier_hosts)
    except BaseException:
        backend.close(keep_agents=True)  # It has started none, but may have a thread.
        raise
