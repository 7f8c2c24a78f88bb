"""The registry of the state that a joining group receives, and its transfer."""

from torchft_plus.core.state import (
    CatchUp,
    FetchReport,
    Manifest,
    StateError,
    StateRegistry,
    StateServer,
    describe_mismatch,
    fetch_state,
)

__all__ = [
    "CatchUp",
    "FetchReport",
    "Manifest",
    "StateError",
    "StateRegistry",
    "StateServer",
    "describe_mismatch",
    "fetch_state",
]
