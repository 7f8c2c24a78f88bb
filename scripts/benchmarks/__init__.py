"""The benchmarks of scripts/bench.

``benches`` lists them. In each one's folder, ``bench`` measures and builds tables, ``worker`` runs in the measured
environment, and ``page`` has the summary rows and plot for docs/benchmarks.md. ``harness`` starts processes and writes
reports; ``systems`` trains with either system.
"""
