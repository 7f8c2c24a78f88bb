"""The adapter for torchtitan 0.4 and later, whose trainers have the same structure. ``version_*.py`` has the differences."""
