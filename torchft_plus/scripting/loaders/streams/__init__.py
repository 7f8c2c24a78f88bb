"""Reads iterable datasets from any batch on, and stores their state."""
