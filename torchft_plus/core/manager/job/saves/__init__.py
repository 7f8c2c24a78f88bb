"""Writes the registered state into a folder of checkpoints."""
