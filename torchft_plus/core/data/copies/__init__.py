"""Lets one process read as another rank, and repeats a loader's changes on its copies."""
