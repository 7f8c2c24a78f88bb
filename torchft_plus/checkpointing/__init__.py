"""Transports for sending a state dict between groups manually."""

from torchft_plus.scripting.torchft_api.checkpointing import CheckpointTransport, HTTPTransport, PGTransport

__all__ = ["CheckpointTransport", "HTTPTransport", "PGTransport"]
