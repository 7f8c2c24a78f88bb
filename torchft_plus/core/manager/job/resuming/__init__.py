"""Chooses and loads the checkpoint that a starting group resumes from."""
