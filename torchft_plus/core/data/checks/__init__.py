"""Compares what the groups read and compute."""
