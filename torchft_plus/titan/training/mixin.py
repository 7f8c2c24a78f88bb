"""The import path that ``FaultTolerantMixin`` had in earlier releases."""

from torchft_plus.titan.stock.mixin import FaultTolerantMixin

__all__ = ["FaultTolerantMixin"]
