"""The shell around the quorum cores: gRPC, sessions and the store."""
