"""The run file, and the tables and options in it. See docs/configuration.md."""

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.run_file import (
    DEFAULT_READER_STATE_EVERY,
    MAX_RANKS_PER_REPLICA,
    MAX_REPLICAS,
    OWN_TABLES,
    TITAN,
    FaultTolerance,
    Launch,
    LighthouseTable,
    RunFile,
    SecurityTable,
    check_address,
    check_lighthouse,
    read_document,
)

__all__ = [
    "DEFAULT_READER_STATE_EVERY",
    "MAX_RANKS_PER_REPLICA",
    "MAX_REPLICAS",
    "OWN_TABLES",
    "TITAN",
    "ConfigError",
    "FaultTolerance",
    "Launch",
    "LighthouseTable",
    "RunFile",
    "SecurityTable",
    "check_address",
    "check_lighthouse",
    "read_document",
]
