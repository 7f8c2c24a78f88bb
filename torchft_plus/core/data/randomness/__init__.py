"""The run's seed, and the seeds that are derived from it."""
