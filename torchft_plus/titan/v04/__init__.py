"""The adapter for torchtitan 0.4.x."""
