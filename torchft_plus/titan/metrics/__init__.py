"""Logs the metrics of all replica groups as a single run (docs/monitoring.md). Does not import torchtitan."""
