"""Runs scripts that were written for torchft (docs/from-torchft.md), and guards the import of this package."""
