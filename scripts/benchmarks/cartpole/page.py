"""The plot of ``bench cartpole`` is in docs/benchmark-tables.md, too."""

from benchmarks.cartpole.bench import draw

__all__ = ["draw"]
