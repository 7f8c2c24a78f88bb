"""Checks a run file with its front end, and starts the launcher for it."""
