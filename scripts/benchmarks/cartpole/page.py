"""The plot of ``bench cartpole`` is on docs/benchmarks.md, too."""

from benchmarks.cartpole.bench import draw

__all__ = ["draw"]
