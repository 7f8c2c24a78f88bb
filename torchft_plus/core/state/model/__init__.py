"""The registered state of a replica, and its serialization."""
