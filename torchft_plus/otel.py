"""Counterpart of ``torchft.otel``."""

from torchft_plus.scripting.torchft_api.otel import setup_logger, shutdown

__all__ = ["setup_logger", "shutdown"]
