"""The Lighthouse's dashboard and metrics (docs/monitoring.md). Only ``server`` and ``metrics`` import web libraries."""
