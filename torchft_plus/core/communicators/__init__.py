"""Communicators between replica groups, and the backends that build one for each quorum."""
