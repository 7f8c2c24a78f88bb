"""The Manager, with torchft's arguments and methods."""

from torchft_plus.manager import survivor
from torchft_plus.scripting.torchft_api.manager import TIMEOUT_SEC_ENV, Manager, WorldSizeMode

__all__ = ["TIMEOUT_SEC_ENV", "Manager", "WorldSizeMode", "survivor"]
