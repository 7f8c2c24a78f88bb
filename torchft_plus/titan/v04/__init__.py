"""The adapter for torchtitan 0.4 and 0.5, whose trainers have the same structure."""
