"""torchft's wrappers around a process group."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, cast

from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec
from torchft_plus.core.communicators.works import FinishedWork, SwallowingWork
from torchft_plus.core.process import deadlines
from torchft_plus.scripting.torchft_api.process_group.wrappers import ProcessGroup, Tensors


class ProcessGroupWrapper(ProcessGroup):
    """Forward every call to another process group.

    Args:
        timeout: accepted for torchft compatibility. The inner group has its own timeout.
        pg: the inner group.
    """

    def __init__(
        self,
        timeout: timedelta = timedelta(seconds=deadlines.PROCESS_GROUP_S),
        pg: ProcessGroup | None = None,
    ) -> None:
        super().__init__(timeout)
        if pg is None:
            raise ValueError("pg is None: pass the process group to be wrapped")
        self._pg = pg
        self.backend_name = pg.backend_name
        self._identity = pg._identity

    @property
    def parent(self) -> ProcessGroup:
        """The inner group."""
        return self._pg

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the inner group's timeout."""
        super().set_timeout(timeout)
        if hasattr(self, "_pg"):
            self._pg.set_timeout(timeout)

    def backend(self) -> Backend:
        """Return the inner group's backend."""
        return self._pg.backend()

    @property
    def communicator(self) -> Communicator | None:
        """The inner group's communicator."""
        return self._pg.communicator

    def install(self, communicator: Communicator) -> None:
        """Install ``communicator`` in the inner group."""
        self._pg.install(communicator)

    def configure(
        self,
        store_addr: str,
        replica_id: str,
        rank: int,
        world_size: int,
        quorum_id: int | None = None,
        group_rank: int | None = None,
        group_world_size: int | None = None,
        global_ranks: list[int] | None = None,
    ) -> None:
        """Configure the inner group. See ``ProcessGroup.configure``."""
        self._pg.configure(
            store_addr, replica_id, rank, world_size, quorum_id, group_rank, group_world_size, global_ranks
        )

    def get_reconfigure_handle(self) -> str:
        """Return the inner group's handle."""
        return self._pg.get_reconfigure_handle()

    def reconfigure(self, opts: Any) -> Any:
        """Reconfigure the inner group. See ``ProcessGroup.reconfigure``."""
        return self._pg.reconfigure(opts)

    def abort(self, errored: bool = True) -> None:
        """Abort the inner group."""
        self._pg.abort(errored)

    def errored(self) -> Exception | None:
        """Return the inner group's error, or None."""
        return self._pg.errored()

    def shutdown(self) -> None:
        """Shut down the inner group."""
        self._pg.shutdown()

    def size(self) -> int:
        """Return the inner group's size."""
        return self._pg.size()

    def rank(self) -> int:
        """Return the rank in the inner group."""
        return self._pg.rank()

    def getBackendName(self) -> str:
        """Return the inner group's backend name."""
        return self._pg.getBackendName()

    def __repr__(self) -> str:
        return f"{type(self).__name__}(pg={self._pg!r})"

    def _run(self, call: Callable[[], Any], tensors: Sequence[Any]) -> Any:
        """Start a collective of the inner group; ``tensors`` are what its future will hold."""
        del tensors
        return call()

    def allreduce(self, tensors: Tensors, opts: Any) -> Any:
        return self._run(lambda: self._pg.allreduce(tensors, opts), tensors)

    def _collective(self, name: str, results: Sequence[Any], *arguments: Any) -> Any:
        return self._run(lambda: getattr(self._pg, name)(*arguments), results)


class ErrorSwallowingProcessGroupWrapper(ProcessGroupWrapper):
    """Record failures of collectives instead of raising them. After a failure, nothing is sent until ``configure``.

    A Manager does this itself, and does not need this wrapper.

    Args:
        pg: the inner group.
    """

    def __init__(self, pg: ProcessGroup) -> None:
        super().__init__(pg=pg)
        self._first_error: Exception | None = None

    def configure(self, store_addr: str, *arguments: Any, **named: Any) -> None:
        """Clear the error, and configure the inner group."""
        self._first_error = None
        super().configure(store_addr, *arguments, **named)

    def reconfigure(self, opts: Any) -> Any:
        """Clear the error, and reconfigure the inner group."""
        self._first_error = None
        return super().reconfigure(opts)

    def error(self) -> Exception | None:
        """Return the first failure since ``configure``, or None."""
        return self._first_error

    def report_error(self, e: Exception) -> None:
        """Record a failure."""
        self._first_error = self._first_error or e

    def _run(self, call: Callable[[], Any], tensors: Sequence[Any]) -> Any:
        if self._first_error is not None:
            return FinishedWork(tensors)
        try:
            return SwallowingWork([call()], tensors, self.report_error)
        except Exception as error:  # noqa: BLE001 - this class reports errors instead of raising them
            self.report_error(error)
            return FinishedWork(tensors)


class FakeProcessGroupWrapper(ProcessGroupWrapper):
    """A process group for tests that fails on demand, also when a Manager uses it.

    Args:
        pg: the inner group.
    """

    def __init__(self, pg: ProcessGroup) -> None:
        super().__init__(pg=pg)
        self._lock = threading.Lock()
        self._pending: Exception | None = None

    def report_future_error(self, e: Exception) -> None:
        """Make the next reduction fail with ``e``."""
        with self._lock:
            self._pending = e

    def take_error(self) -> Exception | None:
        """Return and clear the error passed to ``report_future_error``."""
        with self._lock:
            error = self._pending
            self._pending = None
            return error

    def backend(self) -> Backend:
        """Return the inner group's backend, wrapped so that its communicators fail on demand."""
        return _FailingBackend(self._pg.backend(), self.take_error)

    def _run(self, call: Callable[[], Any], tensors: Sequence[Any]) -> Any:
        error = self.take_error()
        return call() if error is None else FinishedWork(tensors, error)


class _FailingBackend:
    """Makes communicators whose operations fail when ``take_error`` gives an error."""

    def __init__(self, inner: Backend, take_error: Callable[[], Exception | None]) -> None:
        self._inner = inner
        self._take_error = take_error

    def release(self) -> None:
        self._inner.release()

    def create(self, spec: CommunicatorSpec) -> Communicator:
        if spec.is_test:  # The script means its errors for its own operations.
            return self._inner.create(spec)
        return cast(Communicator, _FailingCommunicator(self._inner.create(spec), self._take_error))


class _FailingCommunicator:
    """Proxy that aborts its communicator before a collective if ``take_error`` returns an error."""

    def __init__(self, inner: Communicator, take_error: Callable[[], Exception | None]) -> None:
        self._inner = inner
        self._take_error = take_error

    def __getattr__(self, name: str) -> Any:
        if name in ("allreduce", "all_to_all", "all_gather") and (error := self._take_error()) is not None:
            self._inner.abort(str(error))
        return getattr(self._inner, name)
