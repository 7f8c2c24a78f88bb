"""Coordination of replica groups: the Lighthouse, its client and its messages. Imports no torch."""

import os

from lighthouse.migrations import pickles as _pickles

__version__ = "0.7.0"
"""The version of both distributions. The Helm chart repeats it, which a test checks."""
PROJECT = "torchft-plus"
"""Tells this package from others of the same name."""

# Read when grpc is imported. Processes forked by a trainer (data loaders) never use its channels; without this grpc
# tries to stop its threads around every fork, and complains when it cannot.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")
# gRPC's default resolver calls getenv on its own thread for each new channel. Before glibc 2.41, that can crash a script
# that sets a variable at the same moment. The system's resolver also finds the same hosts as our other connections do.
os.environ.setdefault("GRPC_DNS_RESOLVER", "native")

_pickles.add_stand_ins(_pickles.STORED_PATHS)
