"""Communicators on torch's own reconfigurable process groups, as an alternative to our NCCL binding. See docs/gpus.md.

Each quorum gets a new torch backend, which is reconfigured once. One backend for the whole run would not do: its store is
fixed, although the members change, and a reconfiguration that waits for a dead peer would block the next one.
"""
