"""The run file, and the tables and options in it. See docs/configuration.md."""

from typing import Any

from torchft_plus.core.config import run_file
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
    apply_overrides,
    check_address,
    check_lighthouse,
    read_document,
)
from torchft_plus.core.config.strict_table import ConfigError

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
    "apply_overrides",
    "check_address",
    "check_lighthouse",
    "read_document",
]


def __getattr__(name: str) -> Any:
    """Serve the other names that were importable when this package was the single module ``run_file``."""
    if name.startswith("__"):
        raise AttributeError(name)
    return getattr(run_file, name)
