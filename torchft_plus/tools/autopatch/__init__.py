"""Implements ``launch.patch_trainers`` in the processes of a rank. Nothing here is public."""
