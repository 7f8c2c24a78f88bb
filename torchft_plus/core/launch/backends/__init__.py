"""Backends that start an agent on each host of a cluster (docs/clusters/README.md)."""
