"""The plot that ``bench convergence`` writes is in docs/benchmark-tables.md, too."""

from benchmarks.convergence.bench import draw

__all__ = ["draw"]
