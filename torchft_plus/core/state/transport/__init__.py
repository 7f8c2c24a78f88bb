"""Transports that carry the bytes of a version from donors to a joiner."""
