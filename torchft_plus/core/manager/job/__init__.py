"""The job around the steps, shared by all front ends: the writer, checkpoints, barriers and the end."""
