"""The versions of a run's program, and ``torchft-plus update`` (docs/updates.md)."""
