"""Saves that the script has not asked for, and the proof that a resuming job is the one that has saved."""
