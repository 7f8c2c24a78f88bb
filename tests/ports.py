"""Ports for servers that a test starts later.

A port from ``bind(0)`` is not safe to release: any outgoing connection may take it before the server listens.
"""

from torchft_plus.launch.host.ports import PortPicker

free_port = PortPicker().pick
