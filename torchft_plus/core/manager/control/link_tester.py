"""A rank's part in link tests (rule M33). Each runs on a thread and a communicator of its own, so training goes on."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from torch.distributed import DistError

from lighthouse.common.deadlines import LINK_TEST_FLOOR_S
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec, Operation
from torchft_plus.core.communicators.errors import CommunicatorTimeout
from torchft_plus.core.communicators.link_test import reduce_ones
from torchft_plus.core.communicators.rendezvous import MeshRendezvous
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb


def reduction_limit_ms(timeouts: Timeouts) -> int:
    """Return how long the all-reduce of a test may move no data."""
    return max(timeouts.vote_ms, round(1000 * LINK_TEST_FLOOR_S))


@dataclass(slots=True)
class _Test:
    command: pb.ConfigureCommand
    rendezvous: MeshRendezvous
    ended: threading.Event = field(default_factory=threading.Event)
    communicator: Communicator | None = None


class LinkTester:
    """Runs one test at a time. The methods never block, and any thread may call them.

    Args:
        make_spec: Describes the communicator of a command's members.
        report: Sends a frame to the leader (any thread).
    """

    def __init__(
        self,
        backend: Backend,
        make_spec: Callable[[pb.ConfigureCommand, threading.Event], CommunicatorSpec],
        timeouts: SharedTimeouts,
        report: Callable[[pb.RankFrame], None],
        system: System,
    ) -> None:
        self._backend = backend
        self._make_spec = make_spec
        self._timeouts = timeouts
        self._report = report
        self._system = system
        self._lock = threading.Lock()
        self._test: _Test | None = None
        """The last test, which may have ended."""
        self._threads: list[threading.Thread] = []
        self._is_closed = False

    def start(self, command: pb.ConfigureCommand) -> None:
        """Begin a test, and end the one before."""
        self.end()
        test = _Test(command, MeshRendezvous(partial(self._send_value, command.quorum_id)))
        with self._lock:
            if self._is_closed:
                return
            self._test = test
        thread = self._system.spawn(f"link-test-{command.quorum_id}", partial(self._run, test))
        self._threads = [*(one for one in self._threads if one.is_alive()), thread]

    def received(self, value: pb.RendezvousValue) -> None:
        """Pass a member's rendezvous value to the build. The leader sends none before the command to start."""
        test = self._test
        if test is not None and test.command.quorum_id == value.quorum_id:
            test.rendezvous.received(value.topic, value.replica_rank, value.value)

    def end(self) -> None:
        """Cancel the test's build, or retire its communicator."""
        with self._lock:
            if (test := self._test) is None:
                return
            test.ended.set()
            communicator = test.communicator
            test.communicator = None
        if communicator is not None:
            communicator.retire()

    def close(self) -> list[threading.Thread]:
        """End the test, start no other, and return the threads to wait for."""
        with self._lock:
            self._is_closed = True
        self.end()
        return self._threads

    def _run(self, test: _Test) -> None:
        failure = ""
        try:
            if (communicator := self._build(test)) is not None:
                reduce_ones(communicator, partial(self._wait, communicator))
        except (DistError, RuntimeError, OSError, ValueError) as error:
            failure = str(error) or type(error).__name__
        self._report_outcome(test, failure)

    def _build(self, test: _Test) -> Communicator | None:
        """Return the test's communicator, or None if the test has ended meanwhile."""
        spec = replace(
            self._make_spec(test.command, test.ended),
            name="a link test",
            rendezvous=test.rendezvous,
            report_failure=partial(self._report_outcome, test),
            ahead=True,
            is_test=True,
        )
        communicator = self._backend.create(spec)
        with self._lock:
            if not test.ended.is_set():
                test.communicator = communicator
                return communicator
        communicator.retire()
        return None

    def _wait(self, communicator: Communicator, operation: Operation) -> None:
        """Wait while data moves (rule M18)."""
        limit_ms = reduction_limit_ms(self._timeouts.current)
        has_ended = self._system.event()
        operation.add_done_callback(has_ended.set)
        progress = communicator.progress()
        while not has_ended.wait(limit_ms / 1000):
            before = progress
            progress = communicator.progress()
            if progress == before:
                raise CommunicatorTimeout(f"an all-reduce moved no data for {limit_ms} ms")

    def _send_value(self, test_id: int, topic: str, value: bytes) -> None:
        self._report(pb.RankFrame(test_value=pb.RendezvousValue(quorum_id=test_id, topic=topic, value=value)))

    def _report_outcome(self, test: _Test, failure: str) -> None:
        if not test.ended.is_set():
            self._report(pb.RankFrame(tested=pb.RankTested(id=test.command.quorum_id, failure=failure)))
