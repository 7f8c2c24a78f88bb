"""Deadlines for futures and blocks of code."""

from torchft_plus.scripting.torchft_api.futures import (
    context_timeout,
    future_timeout,
    future_wait,
    stream_timeout,
)

__all__ = ["context_timeout", "future_timeout", "future_wait", "stream_timeout"]
