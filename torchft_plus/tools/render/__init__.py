"""Renders a run file as a SLURM batch script, Kubernetes manifests or a SkyPilot task. Pure."""

LAUNCHER_PORT = 29520
"""The port on which the launcher listens for agents that a scheduler starts."""
