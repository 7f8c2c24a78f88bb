"""The Lighthouse as an object of this process, and a client of torchft's protocol."""

from torchft_plus.scripting.torchft_api.coordination import (
    DEFAULT_JOIN_TIMEOUT_MS,
    LighthouseClient,
    LighthouseServer,
    ManagerClient,
    ManagerServer,
    Quorum,
    QuorumMember,
    Timestamp,
)

__all__ = [
    "DEFAULT_JOIN_TIMEOUT_MS",
    "LighthouseClient",
    "LighthouseServer",
    "ManagerClient",
    "ManagerServer",
    "Quorum",
    "QuorumMember",
    "Timestamp",
]
