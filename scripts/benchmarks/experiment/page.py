"""The plot of ``bench experiment`` is in docs/benchmark-tables.md, too."""

from benchmarks.experiment.bench import draw

__all__ = ["draw"]
