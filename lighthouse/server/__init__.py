"""The shell around the quorum cores: gRPC, sessions and the store."""

from lighthouse.compat.old_names import server_attribute

__getattr__ = server_attribute
