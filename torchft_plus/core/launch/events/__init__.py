"""Receives the events of a run's processes, and reads and writes their logs."""
