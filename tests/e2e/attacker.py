"""Probes a run's ports as an outsider who knows the source but has no token."""

from __future__ import annotations

import contextlib
import os
import random
import resource
import socket
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import grpc

from lighthouse.common import wire
from lighthouse.common.challenge import respond
from lighthouse.common.messages import Head, Hello, Position, Process
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import CHALLENGE, REPORT_EXIT, SERVICE, SESSION, STATUS
from torchft_plus.core.manager.control.handshake import GREETING

GUESSES = ("", "0" * 64, "token-token-token")
IDLE = {"frames": 1300, "http": 1300, "grpc": 300, "torch": 20}
"""Connections that are held open. The ports of torch (its stores, gloo) have no cap: docs/security.md says so."""


@dataclass
class Report:
    ports: Counter[str] = field(default_factory=Counter)
    tried: Counter[str] = field(default_factory=Counter)
    got_through: Counter[str] = field(default_factory=Counter)
    wildcards: list[int] = field(default_factory=list)
    heard: bytearray = field(default_factory=bytearray, repr=False)


def listening(pid: int) -> Iterator[tuple[int, bool]]:
    """Each port of a process, and whether it is open on all interfaces."""
    links = {os.path.basename(os.path.realpath(path)) for path in Path(f"/proc/{pid}/fd").iterdir()}
    for table in Path("/proc/net").glob("tcp*"):
        for fields in map(str.split, table.read_text().splitlines()[1:]):
            if fields[3] == "0A" and f"socket:[{fields[9]}]" in links:
                host, port = fields[1].split(":")
                yield int(port, 16), not int(host, 16)


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def request(line: str, header: str = "Host: x") -> bytes:
    return f"{line} HTTP/1.1\r\n{header}\r\n\r\n".encode()


class Caller(socket.socket):
    def __init__(self, port: int, report: Report) -> None:
        super().__init__()
        self.report = report
        self.settimeout(3)
        self.connect_ex(("127.0.0.1", port))

    def say(self, data: bytes) -> bytes:
        with contextlib.suppress(OSError):
            self.sendall(data)
            self.report.heard += (answer := self.recv(1 << 16))
            return answer
        return b""


def kind_of(port: int, report: Report) -> str:
    with Caller(port, report) as caller:
        answer = caller.say(frame(GREETING) + b"\r\n\r\n")
    return "http" if answer.startswith(b"HTTP") else "frames" if answer.count(b"-") == 2 else "torch"


def try_frames(port: int, guess: str, report: Report) -> Iterator[bool]:
    with Caller(port, report) as caller:
        challenge = caller.say(frame(GREETING))[4:]
        yield len(caller.say(frame(respond(guess, f"127.0.0.1:{port}", challenge).text.encode()))) > 4


def try_http(port: int, guess: str, report: Report) -> Iterator[bool]:
    for line in ("GET /v1/state", "POST /v1/login", "GET /v1/challenge/../state"):
        with Caller(port, report) as caller:
            yield b" 200 " in caller.say(request(line, f"Authorization: Bearer {guess}"))[:20]
    with Caller(port, report) as caller:
        challenge = caller.say(request("GET /v1/challenge")).partition(b"\r\n\r\n")[2]
        response = respond(guess, f"127.0.0.1:{port}", challenge)
        caller.say(request(f"POST /v1/login?response={response.text}"))
        yield b" 200 " in caller.say(request("GET /v1/state"))[:20]


def try_grpc(port: int, guess: str, report: Report) -> Iterator[bool]:
    stranger = Process("stranger", "1")
    calls = {
        STATUS: b"",
        REPORT_EXIT: pb.ReportExitRequest(
            job_id="default", process=wire.process_out(stranger)
        ).SerializeToString(),
        SESSION: wire.encode_up(
            wire.Open("default", stranger, 1, Hello(Position(0, Head()), f"127.0.0.1:{port}", 1))
        ),
        "/torchft.LighthouseService/Heartbeat": b"",
    }
    with grpc.insecure_channel(f"127.0.0.1:{port}", options=[("grpc.enable_http_proxy", 0)]) as channel:
        for method, data in calls.items():
            challenge = pb.ChallengeReply.FromString(
                channel.unary_unary(CHALLENGE)(b"", timeout=20)
            ).challenge
            for text in ("", f"Bearer {guess}".strip(), respond(guess, SERVICE, challenge).text):
                call = channel.stream_stream(method)(
                    iter([data]), timeout=20, metadata=[("authorization", text)]
                )
                with contextlib.suppress(grpc.RpcError):
                    report.heard += b"".join(call)
                yield call.code() is not grpc.StatusCode.UNAUTHENTICATED


@contextlib.contextmanager
def attack(pids: list[int], lighthouse_port: int) -> Iterator[Report]:
    """Guess and send garbage at every port of these processes; within the block, idle connections are held open."""
    report, chance = Report(), random.Random(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    ports = dict(pair for pid in pids for pair in listening(pid))
    report.wildcards = [port for port, everywhere in ports.items() if everywhere]
    kinds = {port: "grpc" if port == lighthouse_port else kind_of(port, report) for port in ports}
    report.ports.update(kinds.values())
    for port, kind in kinds.items():
        trial = {"frames": try_frames, "http": try_http, "grpc": try_grpc}.get(kind)
        for guess in GUESSES if trial else ():
            for through in trial(port, guess, report):
                report.tried[kind] += 1
                report.got_through.update([kind] * through)
        for _ in range(30):
            with Caller(port, report) as caller, contextlib.suppress(OSError):
                report.tried["garbage"] += 1
                caller.sendall(chance.randbytes(chance.choice((1, 5, 100, 20_000))))
    with contextlib.ExitStack() as held:
        for port, kind in kinds.items():
            for _ in range(IDLE[kind]):
                report.tried["idle"] += 1
                held.enter_context(Caller(port, report))
        yield report
