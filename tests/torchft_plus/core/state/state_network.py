"""Donor processes and a TCP proxy that damages or delays, for the tests of ``state``."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterator
from subprocess import Popen

import torch
from benchmarks.state.login import log_in_both
from support.rank_processes import Rank, start_ranks

from lighthouse.common.addresses import join_address
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.state.transport.pieces import piece_transport
from torchft_plus.state import StateRegistry, StateServer

TENSOR_BYTES = 3 << 20  # not a multiple of the piece size

Transform = Callable[[bytes, int], bytes]


def big_registry(size_mb: int, filled: bool) -> tuple[StateRegistry, dict[str, torch.Tensor]]:
    """Return a registry with ``size_mb`` MB of random or zero tensors, and the tensors."""
    generator = torch.Generator().manual_seed(5)
    tensors: dict[str, torch.Tensor] = {}
    for index in range(size_mb // 3):
        tensor = torch.zeros(TENSOR_BYTES // 8, dtype=torch.int64)
        if filled:
            tensor.random_(generator=generator)
        tensors[f"{index:03}"] = tensor
    registry = StateRegistry()
    registry.register_tensors("big", lambda: tensors)
    return registry, tensors


@contextlib.contextmanager
def donor_processes(
    count: int, size_mb: int, head: Head, transport: str = "http"
) -> Iterator[tuple[list[Popen], list[str]]]:
    """Processes that serve ``big_registry`` as ``head``, and their addresses."""
    with start_ranks(_donate, count, size_mb, head, transport) as donors:
        yield donors.processes, [donors.message(index, 60) for index in range(count)]


def _donate(rank: Rank, size_mb: int, head: Head, transport: str) -> None:
    registry, _ = big_registry(size_mb, filled=True)
    server = StateServer(registry, transport=piece_transport(transport, Security()))
    server.pin(head, readers=100)
    server.publish(head)
    rank.say(server.address)
    rank.hear(600)


class Proxy:
    """Forwards connections to ``target``, and passes each response chunk after the login, and its offset, through ``transform``.

    ``transform`` may block to add a delay, change the bytes, or raise ``ConnectionError`` to break the connection.
    """

    def __init__(self, target: str, transform: Transform) -> None:
        self._target = target
        self._transform = transform
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self.address = join_address("127.0.0.1", self._listener.getsockname()[1])
        self._threads[0].start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                self._sockets.append(near)
                try:
                    far = log_in_both(near, self.address, self._target)
                except OSError:
                    near.close()
                    continue
                self._sockets.append(far)
                for source, sink, change in ((near, far, None), (far, near, self._transform)):
                    thread = threading.Thread(target=self._pump, args=(source, sink, change), daemon=True)
                    self._threads.append(thread)
                    thread.start()

    def _pump(self, source: socket.socket, sink: socket.socket, change: Transform | None) -> None:
        offset = 0
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(change(data, offset) if change else data)
                offset += len(data)
        for end in (source, sink):
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        for end in self._sockets:
            with contextlib.suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(5)
        for end in self._sockets:
            end.close()
