"""Sends a state dict through a process group."""

from torchft_plus.scripting.torchft_api.checkpointing.pg_transport import PGTransport, T

__all__ = ["PGTransport", "T"]
