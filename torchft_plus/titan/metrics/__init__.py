"""The metrics of all replica groups as those of one run (docs/monitoring.md). Nothing here imports torchtitan."""
