"""The page of a Lighthouse, and its metrics (docs/monitoring.md). Only ``server`` and ``metrics`` import a library."""
