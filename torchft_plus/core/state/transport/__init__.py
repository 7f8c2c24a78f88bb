"""Transports that carry the bytes of a snapshot from donors to a joiner."""
