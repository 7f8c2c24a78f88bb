"""The pure cores of a replica group: they have no I/O, no clock and no threads."""
