"""Runs scripts that were written for torchft (docs/from-torchft.md) or an earlier release (docs/api.md)."""
