"""torchft's transports for sending a state dict between groups manually. A Manager uses ``torchft_plus.core.state`` instead."""

from torchft_plus.scripting.torchft_api.checkpointing.http_transport import HTTPTransport
from torchft_plus.scripting.torchft_api.checkpointing.pg_transport import PGTransport
from torchft_plus.scripting.torchft_api.checkpointing.transport import CheckpointTransport

__all__ = ["CheckpointTransport", "HTTPTransport", "PGTransport"]
