"""The points at which a group that was asked to leave does so."""
