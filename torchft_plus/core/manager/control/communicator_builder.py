"""Builds the communicator of each new quorum off the training thread, and tracks which one may be used.

Building on the training thread would deadlock with ranks that are inside an FSDP collective.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from torch.distributed import DistError, HashStore

from lighthouse.core.ids import quorum_number
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.rendezvous import MeshRendezvous
from torchft_plus.core.manager.control.link_tester import LinkTester
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


class CommunicatorBuilder:
    """Owns the communicators of one rank.

    Each build runs on its own thread. So a newer quorum never waits for an older one's dead peers, and a build does
    not need the training thread, which may be in an FSDP collective with ranks that wait for the communicator.

    Args:
        host: The numeric address at which peers reach this rank.
        report: Sends the leader each build's outcome, and rendezvous values for peers (any thread).
        wake: Called when a communicator is ready (any thread).
        end_process: See ``CommunicatorSpec``.
        build_timeout_ms: Gives a build more time than ``Timeouts.configure_ms``.
    """

    def __init__(
        self,
        backend: Backend,
        host: str,
        timeouts: SharedTimeouts,
        report: Callable[[pb.RankFrame], None],
        wake: Callable[[], None],
        end_process: Callable[[str], object],
        system: System = SYSTEM,
        build_timeout_ms: int | None = None,
        emit: Callable[..., object] = lambda *_, **__: None,
    ) -> None:
        self._emit = emit
        self._system = system
        self._build_timeout_ms = build_timeout_ms
        self._backend = backend
        self._host = host
        self._timeouts = timeouts
        self._report = report
        self._wake = wake
        self._end_process = end_process
        # The cancellation flag of the newest build.
        self._cancelled = threading.Event()
        self._closed = threading.Event()
        # The newest build's rendezvous, and those for which a peer's value has arrived since it began, by quorum id.
        # A value may arrive before the command to build.
        self._rendezvous: dict[int, MeshRendezvous] = {}
        # Guards the communicators and the quorum ids below. It is never held while a communicator is built, aborted
        # or retired.
        self._lock = threading.Lock()
        # The communicator of quorum ``_wanted``, once it is built. It stays here after an abort or a failure, so
        # ``current`` checks for those.
        self._communicator: Communicator | None = None
        # The quorum of the last ``configure``.
        self._wanted = 0
        # No communicator of this quorum or an older one may be used. ``abort`` raises it, and ``close`` sets it to
        # ``_wanted``.
        self._fenced = 0
        # The last quorum whose communicator could not be built.
        self._failed = 0
        self._threads: list[threading.Thread] = []
        # The communicator that was built ahead of its quorum (rule M24). The next ``configure`` adopts or retires it.
        self._prepared: Communicator | None = None
        self._preparation_cancelled = threading.Event()
        self.link_tester = LinkTester(backend, self._spec, timeouts, report, system)

    def configure(self, command: pb.ConfigureCommand) -> None:
        """Build the communicator of a quorum in the background; the communicator before it is retired."""
        with self._lock:
            self._wanted = command.quorum_id
            old = self._communicator
            self._communicator = None
            self._cancelled.set()
            cancelled = threading.Event()
            self._cancelled = cancelled
            prepared = self._take_prepared()
            rendezvous = self._begin(command)
        if old is not None:
            old.retire()
        if command.prepared_id:
            create = partial(self._adopt, command, prepared)
        else:
            create = partial(self._create, command, rendezvous, cancelled)
            if prepared is not None:
                prepared.retire()
        build = partial(self._build, command, create, cancelled)
        self._threads.append(self._system.spawn(f"communicator-{command.quorum_id}", build))

    def prepare(self, command: pb.ConfigureCommand) -> None:
        """Build a communicator in the background that a later ``configure`` may use. The current one stays in use."""
        with self._lock:
            prepared = self._take_prepared()
            rendezvous = self._begin(command)
            cancelled = threading.Event()
            self._preparation_cancelled = cancelled
        if prepared is not None:
            prepared.retire()
        build = partial(self._build_ahead, command, rendezvous, cancelled)
        self._threads.append(self._system.spawn(f"communicator-{command.quorum_id}", build))

    def abort(self, quorum_id: int, reason: str) -> None:
        """Fail all current and future operations of this quorum and older ones (any thread)."""
        with self._lock:
            self._fenced = max(self._fenced, quorum_id)
            if self._wanted <= quorum_id:
                self._cancelled.set()
            communicator = self._communicator
        if communicator is not None and communicator.spec.quorum_id <= quorum_id:
            communicator.abort(reason)
        self._wake()

    def received(self, value: pb.RendezvousValue) -> None:
        """Pass a rendezvous value from a member, possibly this one, to the build of its quorum."""
        with self._lock:
            self._rendezvous_of(value.quorum_id).received(value.topic, value.replica_rank, value.value)

    def current(self, quorum_id: int | None = None) -> Communicator | None:
        """Return the newest quorum's communicator, or None if it is not built, was aborted or has failed.

        With ``quorum_id``, also return None if the newest quorum is another one.
        """
        with self._lock:
            communicator = self._communicator
            usable = (
                communicator is not None
                and communicator.spec.quorum_id > self._fenced
                and quorum_id in (None, communicator.spec.quorum_id)
                and communicator.error is None
            )
            return communicator if usable else None

    def broken(self, quorum_id: int) -> CommunicatorError | None:
        """Return the error of this quorum's communicator if it has failed without a local abort, else None."""
        with self._lock:
            communicator = self._communicator
            if communicator is None or communicator.spec.quorum_id != quorum_id:
                return None
            return communicator.error if quorum_id > self._fenced else None

    def is_building(self, quorum_id: int) -> bool:
        """Return True if this quorum's communicator is still being built."""
        with self._lock:
            wanted = quorum_id == self._wanted and quorum_id > self._fenced
            return wanted and self._communicator is None and quorum_id != self._failed

    def close(self, timeout_ms: int) -> None:
        """Retire the communicator, cancel the builders, and wait at most ``timeout_ms`` for each."""
        self._closed.set()
        with self._lock:
            self._fenced = self._wanted
            self._cancelled.set()
            communicator = self._communicator
            self._communicator = None
            prepared = self._take_prepared()
        threads = [*self._threads, *self.link_tester.close()]
        for retiring in filter(None, (communicator, prepared)):
            retiring.retire()
        for thread in threads:
            thread.join(min(self._timeouts.current.configure_ms, timeout_ms) / 1000)

    def _take_prepared(self) -> Communicator | None:
        """Cancel any build ahead, and remove and return its communicator. Call it with the lock held."""
        self._preparation_cancelled.set()
        prepared = self._prepared
        self._prepared = None
        return prepared

    def _begin(self, command: pb.ConfigureCommand) -> MeshRendezvous:
        """Note a new build, forget the earlier ones, and return its rendezvous. Call it with the lock held."""
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        rendezvous = self._rendezvous_of(command.quorum_id)
        self._rendezvous = {command.quorum_id: rendezvous}
        return rendezvous

    def _rendezvous_of(self, quorum_id: int) -> MeshRendezvous:
        def send(topic: str, value: bytes) -> None:
            self._report(
                pb.RankFrame(rendezvous=pb.RendezvousValue(quorum_id=quorum_id, topic=topic, value=value))
            )

        return self._rendezvous.setdefault(quorum_id, MeshRendezvous(send))

    def _build(
        self, command: pb.ConfigureCommand, create: Callable[[], Communicator], cancelled: threading.Event
    ) -> None:
        """Create a quorum's communicator, make it the current one, and report the outcome (builder thread)."""
        failure = ""
        peer_rank = -1
        try:
            communicator = create()
            with self._lock:
                # The quorum may have been fenced or replaced during the build (rule M4).
                usable = command.quorum_id == self._wanted and command.quorum_id > self._fenced
                if usable:
                    self._communicator = communicator
            if not usable:
                communicator.retire()
                return
        except CommunicatorError as error:
            failure = str(error)
            peer_rank = -1 if error.peer_rank is None else error.peer_rank
        except (DistError, RuntimeError, OSError, ValueError) as error:
            failure = str(error) or type(error).__name__
        if failure and cancelled.is_set():
            return  # The build's quorum has ended, so this is not a fault.
        if failure:
            logger.warning(
                "could not build the communicator of quorum %d: %s", quorum_number(command.quorum_id), failure
            )
            with self._lock:
                self._failed = max(self._failed, command.quorum_id)
        outcome = pb.RankConfigured(quorum_id=command.quorum_id, failure=failure, peer_rank=peer_rank)
        self._report(pb.RankFrame(configured=outcome))
        self._wake()

    def _build_ahead(
        self, command: pb.ConfigureCommand, rendezvous: MeshRendezvous, cancelled: threading.Event
    ) -> None:
        """Create a communicator, keep it for a later quorum, and report the outcome (builder thread)."""
        outcome = pb.RankConfigured(quorum_id=command.quorum_id, peer_rank=-1)
        try:
            communicator = self._create(command, rendezvous, cancelled, ahead=True)
        except (DistError, RuntimeError, OSError, ValueError) as error:
            outcome.failure = str(error) or type(error).__name__
        else:
            with self._lock:
                wanted = not (cancelled.is_set() or self._closed.is_set())
                if wanted:
                    self._prepared = communicator
            if not wanted:
                communicator.retire()
        if not cancelled.is_set():
            self._report(pb.RankFrame(configured=outcome))

    def _create(
        self,
        command: pb.ConfigureCommand,
        rendezvous: MeshRendezvous,
        cancelled: threading.Event,
        ahead: bool = False,
    ) -> Communicator:
        began_s = self._system.now_s()
        spec = replace(self._spec(command, cancelled), rendezvous=rendezvous, ahead=ahead)
        communicator = self._backend.create(spec)
        self._emit("built", quorum_id=command.quorum_id, seconds=self._system.now_s() - began_s)
        return communicator

    def _adopt(self, command: pb.ConfigureCommand, prepared: Communicator | None) -> Communicator:
        """Make the communicator that was built ahead that of the quorum. Raises CommunicatorError."""
        if prepared is None:  # This rank is closing.
            raise CommunicatorError("the communicator that was built ahead is retired")
        assert prepared.spec.quorum_id == command.prepared_id, (
            "the leader names only what this rank has reported"
        )
        if prepared.error is not None:
            prepared.retire()
            raise prepared.error
        prepared.spec = replace(
            prepared.spec,
            quorum_id=command.quorum_id,
            report_failure=partial(self._report_failure, command.quorum_id),
        )
        self._backend.release()
        logger.info("quorum %d uses the communicator that was built ahead", quorum_number(command.quorum_id))
        return prepared

    def _spec(self, command: pb.ConfigureCommand, cancelled: threading.Event) -> CommunicatorSpec:
        """Return the description of the members' communicator, to which the caller adds the rendezvous."""
        build_ms = max(command.build_ms, self._build_timeout_ms or 0, self._timeouts.current.configure_ms)
        return CommunicatorSpec(
            store=HashStore(),
            host=self._host,
            rank=command.replica_rank,
            world_size=command.replica_world_size,
            quorum_id=command.quorum_id,
            contributors=command.contributors,
            build_timeout_ms=build_ms,
            # The core's deadline comes first, and names the culprit.
            timeout_ms=2 * self._timeouts.current.timeout_ms,
            name=f"quorum {quorum_number(command.quorum_id)}",
            cancelled=cancelled,
            end_process=self._end_process,
            report_failure=partial(self._report_failure, command.quorum_id),
        )

    def _report_failure(self, quorum_id: int, reason: str) -> None:
        self._report(
            pb.RankFrame(configured=pb.RankConfigured(quorum_id=quorum_id, failure=reason, peer_rank=-1))
        )
