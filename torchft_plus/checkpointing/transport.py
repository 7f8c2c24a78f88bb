"""The interface of the transports."""

from torchft_plus.scripting.torchft_api.checkpointing.transport import CheckpointTransport, T

__all__ = ["CheckpointTransport", "T"]
