"""Adapters for reinforcement learning frameworks. Each module imports its own framework."""
