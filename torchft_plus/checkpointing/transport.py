"""The interface of the transports."""

from torchft_plus.torchft_api.checkpointing.transport import CheckpointTransport, T

__all__ = ["CheckpointTransport", "T"]
