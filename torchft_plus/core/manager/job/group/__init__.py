"""Coordinates the ranks of one group."""
