"""Sends a state dict over HTTP."""

from torchft_plus.scripting.torchft_api.checkpointing.http_transport import HTTPTransport, T

__all__ = ["HTTPTransport", "T"]
