"""One process of ``bench state``, part *transfer*: a donor or a receiver of a state that is held in memory.

A command names the transport (see ``transfer.MODES``), and the step, which is new each time. The donor
answers when it is ready to serve; the receiver answers with the seconds that it took until the state was complete.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch.distributed import TCPStore

from benchmarks.harness.channel import Channel
from benchmarks.state.memory import PeakMemory

TENSOR_BYTES = 4 << 20
DEADLINE = timedelta(seconds=120)
_GROUPS: list[Any] = []
"""A process group retires its communicator when it is dropped."""


def make_state(size_bytes: int, filled: bool) -> dict[str, torch.Tensor]:
    """Tensors of 4 MiB, different from each other or zero; every page is touched."""
    state: dict[str, torch.Tensor] = {}
    for index in range(size_bytes // TENSOR_BYTES):
        state[f"{index:05}"] = torch.full((TENSOR_BYTES // 8,), index + 1 if filled else 0, dtype=torch.int64)
    return state


def is_the_donors(state: dict[str, torch.Tensor]) -> bool:
    """True if ``state`` is what ``make_state`` fills in."""
    return all(bool((tensor == index + 1).all()) for index, tensor in enumerate(state.values()))


def give_back_freed_memory() -> None:
    """A joiner receives only once, so a transport's allocations must count as new memory."""
    ctypes.CDLL(None).malloc_trim(0)


def views(state: dict[str, torch.Tensor]) -> list[memoryview]:
    """The memory of each tensor."""
    return [tensor.view(torch.uint8).numpy().data for tensor in state.values()]


class Donor:
    """Serves its state over the requested transport; ``offer`` returns what the receiver needs."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._state = make_state(options["size_bytes"], filled=True)
        self._http = http_transport(options["system"])
        self._offers: dict[str, Callable[[int], str]] = {}
        if options["system"] == "torchft_plus":
            self._server = plus_server(self._state)
            # This waits for the receiver. The joiner of the part *faults* only downloads, and never connects.
            self._link = None if options.get("only_downloads") else plus_link(0, options["store"])
            self._raw = socket.create_server(("127.0.0.1", 0))
            self._offers = {
                "ours": self._offer_ours,
                "ours_gloo": partial(self._offer_ours, readers=0),
                "ours_http": self._offer_http,
                "raw": self._offer_raw,
                "memcpy": lambda _: "",
            }
        else:
            self._pg = torchft_transport(0, options["store"], self._state)
            self._offers = {"http": self._offer_http, "pg": lambda _: ""}

    def offer(self, mode: str, step: int) -> str:
        """Make the transport ready."""
        return self._offers[mode](step)

    def give(self, mode: str, step: int) -> None:
        """The donor's side of a transfer, for transports that block its thread."""
        if mode == "pg":
            self._pg.send_checkpoint([1], step, self._state, DEADLINE)
        elif mode == "ours_gloo":
            send = importlib.import_module("torchft_plus.core.state.donor.send")
            send.send_state(self._server, plus_head(step), self._link, [1])
        elif mode == "raw":
            connection, _ = self._raw.accept()
            with connection:
                for view in views(self._state):
                    connection.sendall(view)
                connection.recv(1)  # the receiver closes

    def end(self, mode: str) -> None:
        """After the transfer."""
        if mode in ("http", "ours_http"):
            self._http.disallow_checkpoint()

    def _offer_ours(self, step: int, readers: int = 1) -> str:
        head = plus_head(step)
        self._server.before_update()
        self._server.pin(head, readers)
        self._server.publish(head)
        return self._server.address

    def _offer_raw(self, _step: int) -> str:
        return str(self._raw.getsockname()[1])

    def _offer_http(self, step: int) -> str:
        self._http.send_checkpoint([1], step, {"state": self._state}, DEADLINE)
        return self._http.metadata()


class Receiver:
    """Receives into its own warm tensors where the transport can."""

    def __init__(self, options: dict[str, Any]) -> None:
        self._state = make_state(options["size_bytes"], filled=False)
        self._http = http_transport(options["system"])
        if options["system"] == "torchft_plus":
            self._registry = plus_registry(self._state)
            self._link = plus_link(1, options["store"])
            self._source = list(make_state(options["size_bytes"], filled=True).values())
        else:
            self._pg = torchft_transport(1, options["store"], self._state)
        self._modes: dict[str, Callable[[int, str], Any]] = {
            "ours": self._ours,
            "ours_gloo": self._ours_gloo,
            "ours_http": self._receive_http,
            "raw": self._receive_raw,
            "memcpy": self._memcpy,
            "http": self._receive_http,
            "pg": self._receive_pg,
        }

    def receive(self, mode: str, step: int, offer: str) -> dict[str, Any]:
        """Run one transfer. Return its seconds, its peak memory, and whether the content is right."""
        for tensor in self._state.values():
            tensor.zero_()
        give_back_freed_memory()
        peak = PeakMemory()
        start, cpu = time.perf_counter(), time.process_time()
        got = self._modes[mode](step, offer)
        seconds, cpu = time.perf_counter() - start, time.process_time() - cpu
        extra_bytes = peak.extra_bytes()
        right = is_the_donors(got or self._state)
        return {"seconds": seconds, "cpu_s": cpu, "extra_bytes": extra_bytes, "right": right}

    def _ours(self, step: int, offer: str) -> None:
        state = importlib.import_module("torchft_plus.state")
        self._apply(state.fetch_state(self._registry, plus_head(step), [offer], _hashes_once=True))

    def _ours_gloo(self, step: int, offer: str) -> None:
        receive = importlib.import_module("torchft_plus.core.state.joiner.receive").receive_state
        options = {"transfer_stall_ms": 60_000, "cancel": threading.Event()}
        self._apply(receive(self._registry, plus_head(step), {offer: 0}, lambda: self._link, **options))

    def _apply(self, report: Any) -> None:
        self._registry.apply_values(report.plan.manifest.values)
        self._registry.apply_tensors(report.plan)

    def _receive_raw(self, _step: int, offer: str) -> None:
        with socket.create_connection(("127.0.0.1", int(offer))) as connection:
            for view in views(self._state):
                done = 0
                while done < len(view):
                    count = connection.recv_into(view[done:])
                    if not count:
                        raise ConnectionError("the donor closed the raw connection")
                    done += count

    def _memcpy(self, _step: int, _offer: str) -> None:
        for tensor, source in zip(self._state.values(), self._source, strict=True):
            tensor.copy_(source)

    def _receive_http(self, step: int, offer: str) -> dict[str, torch.Tensor]:
        return self._http.recv_checkpoint(0, offer, step, DEADLINE)["state"]

    def _receive_pg(self, step: int, _offer: str) -> None:
        self._pg.recv_checkpoint(0, "", step, DEADLINE)


def plus_registry(state: dict[str, torch.Tensor]) -> Any:
    """Our registry of a state."""
    registry = importlib.import_module("torchft_plus.state").StateRegistry()
    registry.register_tensors("state", lambda: state)
    return registry


def plus_head(step: int) -> Any:
    """Our name of a version."""
    return importlib.import_module("lighthouse.common.messages").Head(step, 1)


def plus_link(rank: int, store: str) -> Any:
    """The link over our gloo communicator between the donor and the receiver."""
    group = importlib.import_module("torchft_plus").ProcessGroupGloo(timeout=DEADLINE)
    group.configure(store, f"replica_{rank}", rank, 2)
    _GROUPS.append(group)
    return importlib.import_module("torchft_plus.core.communicators.base").StateLink(group.communicator)


def plus_server(state: dict[str, torch.Tensor]) -> Any:
    """Our state server."""
    return importlib.import_module("torchft_plus.state").StateServer(plus_registry(state))


def http_transport(system: str) -> Any:
    """The system's implementation of torchft's ``HTTPTransport``."""
    return importlib.import_module(f"{system}.checkpointing").HTTPTransport(timeout=DEADLINE, num_chunks=0)


def torchft_transport(rank: int, store: str, state: dict[str, torch.Tensor]) -> Any:
    """torchft's transport over a process group, receiving in place."""
    torchft = importlib.import_module("torchft")
    checkpointing = importlib.import_module("torchft.checkpointing.pg_transport")
    group = torchft.ProcessGroupGloo(timeout=DEADLINE)
    group.configure(store, f"replica_{rank}", rank, 2)
    return checkpointing.PGTransport(group, DEADLINE, torch.device("cpu"), state_dict=lambda: state)


def main() -> None:
    """Serve commands until the channel closes."""
    channel = Channel()
    options = channel.receive()
    torch.set_num_threads(1)
    if options["role"] == "donor":
        donate(channel, options)
    else:
        receiver = Receiver(options)
        channel.send(ready=True, torch=torch.__version__)
        for command in channel:
            channel.send(**receiver.receive(**command))
    os._exit(0)  # a transport's threads must not hold up the bench


def donate(channel: Channel, options: dict[str, Any]) -> None:
    """The donor's loop. It opens the rendezvous store for torchft's process group."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False, timeout=DEADLINE)
    channel.send(store=f"127.0.0.1:{store.port}/state")
    donor = Donor({**options, "store": f"127.0.0.1:{store.port}/state"})
    channel.send(ready=True)
    for command in channel:
        mode, step = command["mode"], command["step"]
        offer = donor.offer(mode, step)
        peak, cpu = PeakMemory(), time.process_time()
        channel.send(offer=offer)
        donor.give(mode, step)
        ended = channel.receive()
        if ended is None:
            break
        channel.send(extra_bytes=peak.extra_bytes(), cpu_s=time.process_time() - cpu)
        donor.end(mode)


if __name__ == "__main__":
    main()
