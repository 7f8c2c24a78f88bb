"""The faults that a rank injects into itself, for ``[[chaos]]`` and ``verify``."""
