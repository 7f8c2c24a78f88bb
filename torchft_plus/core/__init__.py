"""Quorums, steps, reduction, state, saves and the launcher. It imports no front end (docs/architecture.md)."""
