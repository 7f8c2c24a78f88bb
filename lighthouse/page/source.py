"""The interface between the dashboard and the process that serves it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol


class DashboardSource(Protocol):
    """Implemented by the Lighthouse and the launcher. The methods run in the dashboard's event loop."""

    def job_ids(self) -> Sequence[str]:
        """Return the IDs of the known jobs."""
        ...

    def report(self, job_id: str) -> dict[str, Any]:
        """Return the job's report, as built by ``report_of``."""
        ...

    def takes_actions(self) -> bool:
        """Return whether the dashboard should offer the actions of ``act``."""
        ...

    async def act(self, job_id: str, action: str, replica_id: str) -> str:
        """Perform "drain", "gone" or "stop" and return a message. Raise ValueError if the action is rejected."""
        ...

    async def scale(self, job_id: str, replicas: object) -> str:
        """Change the number of groups and return a message. Raise ValueError if the number is invalid or rejected."""
        ...
