"""A server that opens a process group with each client."""

from torchft_plus.scripting.torchft_api.parameter_server import ParameterServer

__all__ = ["ParameterServer"]
