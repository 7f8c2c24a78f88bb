"""Coordination of replica groups: the Lighthouse, its client and its messages. Imports no torch."""

import os

from lighthouse.compat.old_names import MOVED

__version__ = "0.3.0"
"""The version of both distributions. The Helm chart repeats it, which a test checks."""

# Read when grpc is imported. Processes forked by a trainer (data loaders) never use its channels; without this grpc
# tries to stop its threads around every fork, and complains when it cannot.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "false")

MOVED.install()
