"""One end of a transfer over loopback. The arguments are the way, the role, and the state's size in MiB.

Each command moves the state once. The donor answers with its address, which the joiner's command has, and the joiner with the rate.
"""

from __future__ import annotations

import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cached_property

import torch

from benchmarks.harness.channel import Channel
from lighthouse.common.messages import Head
from torchft_plus.core.device.threads import note_training_thread
from torchft_plus.core.state import StateRegistry, StateServer, fetch_state

_TENSOR_MB = 64
_CONNECTIONS = 8
_LIMIT = timedelta(seconds=120)


def make_state(size_mb: int) -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    return {
        f"t{number}": torch.randn(_TENSOR_MB << 18, device=device) for number in range(size_mb // _TENSOR_MB)
    }


class Ours:
    def __init__(self, state: dict[str, torch.Tensor]) -> None:
        self._registry = StateRegistry()
        self._registry.register_tensors("state", lambda: state)
        note_training_thread()

    @cached_property
    def _server(self) -> StateServer:
        return StateServer(self._registry)

    def offer(self, step: int) -> str:
        self._server.pin(Head(step, 1))
        self._server.publish(Head(step, 1))
        return self._server.address

    def receive(self, step: int, address: str) -> None:
        fetch_state(self._registry, Head(step, 1), [address], only_differing=False)


class Torchft:
    """Its default transport. The donor's copy to the host is not timed."""

    def __init__(self, state: dict[str, torch.Tensor]) -> None:
        socket.gethostname = lambda: "localhost"
        from torchft.checkpointing import HTTPTransport

        self._state = state
        self._transport = HTTPTransport(_LIMIT, num_chunks=0)

    def offer(self, step: int) -> str:
        self._transport.disallow_checkpoint()
        self._transport.send_checkpoint([1], step, self._state, _LIMIT)
        return self._transport.metadata()

    def receive(self, step: int, address: str) -> None:
        for name, value in self._transport.recv_checkpoint(0, address, step, _LIMIT).items():
            self._state[name].copy_(value)


class PlainTcp:
    """As many bytes over eight connections, between small buffers in host memory."""

    def __init__(self, state: dict[str, torch.Tensor]) -> None:
        self._bytes_each = sum(one.nbytes for one in state.values()) // _CONNECTIONS
        self._threads = ThreadPoolExecutor(_CONNECTIONS)
        self._server = socket.create_server(("127.0.0.1", 0))

    def offer(self, step: int) -> str:
        def send() -> None:
            with self._server.accept()[0] as connection:
                self._move(connection.send)

        for _ in range(_CONNECTIONS):
            self._threads.submit(send)
        return str(self._server.getsockname()[1])

    def receive(self, step: int, address: str) -> None:
        def receive(_: int) -> None:
            with socket.create_connection(("127.0.0.1", int(address))) as connection:
                self._move(connection.recv_into)

        list(self._threads.map(receive, range(_CONNECTIONS)))

    def _move(self, call: Callable[[memoryview], int]) -> None:
        buffer, left = memoryview(bytearray(4 << 20)), self._bytes_each
        while left:
            if not (count := call(buffer[:left])):
                raise ConnectionError("the connection was closed early")
            left -= count


WAYS = {"torchft_plus": Ours, "tcp": PlainTcp, "torchft": Torchft}


def _now_s() -> float:
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter()


def main(way: str, role: str, size_mb: int) -> None:
    channel = Channel()
    state = make_state(size_mb)
    end = WAYS[way](state)
    expected = {name: tensor.clone() for name, tensor in state.items() if role == "joiner" and way != "tcp"}
    channel.send(is_ready=True)
    for command in channel:
        if role == "donor":
            channel.send(address=end.offer(command["step"]))
            continue
        for tensor in state.values():
            tensor.zero_()
        began_s = _now_s()
        end.receive(command["step"], command["address"])
        elapsed_s = _now_s() - began_s
        if not all(state[name].equal(tensor) for name, tensor in expected.items()):
            sys.exit("the state has not arrived intact")
        channel.send(gb_per_s=(size_mb << 20) / elapsed_s / 1e9)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
