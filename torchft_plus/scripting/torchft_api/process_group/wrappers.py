"""torchft's process group classes on top of communicators.

The Manager installs the communicator of each quorum. For direct use ``configure`` builds one from a store, as torchft does.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import AllgatherOptions
from torch.distributed import (
    AllreduceCoalescedOptions,
    AllreduceOptions,
    AllToAllOptions,
    BarrierOptions,
    BroadcastOptions,
    HashStore,
    PrefixStore,
    ReduceOp,
    ReduceScatterOptions,
    TCPStore,
)

from lighthouse.common.addresses import parse_address
from lighthouse.common.security import Security
from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import Backend, Communicator, CommunicatorSpec
from torchft_plus.core.communicators.bind import bind_address
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.rendezvous import StoreRendezvous
from torchft_plus.core.communicators.stores import SealedStore
from torchft_plus.core.communicators.works import FinishedWork, OperationWork, TorchWork, as_sum
from torchft_plus.core.process import deadlines
from torchft_plus.scripting.torchft_api.process_group.reconfigure import Identity, ReconfigureOptions
from torchft_plus.scripting.torchft_api.process_group.registered import Registrable

Tensors = list[torch.Tensor]
SEALED_PREFIX = "torchft_plus/sealed/"
"""Starts the prefix of a ``store_addr`` whose members all have the token, as in a session of a ``ParameterServer``."""


class ProcessGroup(Registrable):
    """A process group between replicas whose membership changes. Each quorum has a new communicator.

    Collectives run on the current communicator, and raise the same errors as torch's. After a failure, they all fail
    until the next communicator is installed.

    Args:
        timeout: limit for each operation, and for building a communicator.
        backend_name: a key of ``BACKENDS``. Subclasses set their own.
    """

    backend_name = ""
    supports_reconfigure = True

    def __init__(
        self, timeout: timedelta = timedelta(seconds=deadlines.PROCESS_GROUP_S), *, backend_name: str = ""
    ) -> None:
        super().__init__()
        self.backend_name = backend_name or self.backend_name
        self.set_timeout(timeout)
        self._backend: Backend | None = None
        self._communicator: Communicator | None = None
        self._owned = False
        self._last_quorum_id = 0
        self._communicator_lock = threading.Lock()
        self._identity = Identity()

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the timeout for building and using communicators. It applies from the next communicator on.

        Raises:
            ValueError: ``timeout`` is shorter than a millisecond.
        """
        self._timeout_ms = round(timeout.total_seconds() * 1000)
        if self._timeout_ms < 1:
            raise ValueError(f"timeout is {timeout}: it must be longer than a millisecond")

    def backend(self) -> Backend:
        """Return the backend that creates the communicators.

        Raises:
            RuntimeError: the backend is not available in this build of torch or on this machine.
        """
        if self._backend is None:
            self._backend = backend(self.backend_name)
        return self._backend

    @property
    def communicator(self) -> Communicator | None:
        """The communicator in use."""
        return self._communicator

    def install(self, communicator: Communicator) -> None:
        """Switch to ``communicator``, which the caller owns and must retire. Retire any that ``configure`` created."""
        self._replace(communicator, owned=False)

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
        """Build a communicator with the peers that rendezvous at a store, and retire the previous one.

        Args:
            store_addr: "host:port/prefix" of a TCP store. Use a different prefix for each quorum. A numeric host avoids
                name look-ups, which can take seconds.
            replica_id: name of this replica, for messages.
            rank, world_size: rank among the replicas, and number of replicas.
            quorum_id: id of the quorum, for messages. Default: the previous id plus one.
            group_rank, group_world_size, global_ranks: ignored (torchft compatibility).

        Raises:
            ValueError: ``store_addr`` is not of that form.
            CommunicatorError: a peer did not arrive.
        """
        del group_rank, group_world_size, global_ranks
        self._last_quorum_id = self._last_quorum_id + 1 if quorum_id is None else quorum_id
        with self._communicator_lock:
            old = self._communicator
            owned = self._owned
        if old is not None and owned:
            old.retire()
        spec = CommunicatorSpec(
            store=_connect_store(store_addr, self._timeout_ms),
            rank=rank,
            world_size=world_size,
            quorum_id=self._last_quorum_id,
            timeout_ms=self._timeout_ms,
            name=replica_id,
        )
        if (prefix := store_addr.partition("/")[2]).startswith(SEALED_PREFIX):
            spec = _sealed(spec, prefix)
        self._replace(self.backend().create(spec), owned=True)

    def set_rank_info(
        self, replica_id: str, group_rank: int, group_world_size: int, global_rank: int | None = None
    ) -> None:
        """Name this rank for messages and for its handle. ``group_rank`` and ``group_world_size`` are ignored."""
        del group_rank, group_world_size
        self._identity.replica_id = replica_id
        self._identity.global_rank = global_rank

    def get_reconfigure_handle(self) -> str:
        """Return the string that identifies this group in its peers' ``reconfigure``. The first call starts a TCP store."""
        return self._identity.handle(self._timeout_ms)

    def reconfigure(self, opts: Any) -> Any:
        """Like ``configure``, with the peers in ``opts.handles``, a list in rank order. Return a completed ``Work``.

        ``opts.uuid`` must be new in each call. The group's own timeout applies, as in torchft.

        Raises:
            ValueError: the handles are invalid.
            CommunicatorError: a peer did not arrive.
        """
        address, rank, world_size = self._identity.place(opts)
        self.configure(address, self._identity.replica_id, rank, world_size)
        return FinishedWork([])

    def _replace(self, communicator: Communicator | None, owned: bool) -> None:
        with self._communicator_lock:
            old = self._communicator
            old_owned = self._owned
            self._communicator = communicator
            self._owned = owned
        if old is not None and old_owned and old is not communicator:
            old.retire()

    def abort(self, errored: bool = True) -> None:
        """Fail all pending operations. With gloo they also fail on the peers.

        Args:
            errored: ignored (torchft compatibility). ``errored()`` always reports an abort.
        """
        del errored
        if self._communicator is not None:
            self._communicator.abort("abort() was called")

    def errored(self) -> Exception | None:
        """Return the failure that broke the current communicator, or None."""
        error = None if self._communicator is None else self._communicator.error
        return (
            None
            if error is None
            else CommunicatorError(f"the communicator was aborted: {error}", error.peer_rank)
        )

    def shutdown(self) -> None:
        """Release the current communicator."""
        self._replace(None, owned=False)
        self._identity.close()
        if self._backend is not None:
            self._backend.release()

    def size(self) -> int:
        """Return the size of the current communicator, or 1 if there is none."""
        return 1 if self._communicator is None else self._communicator.spec.world_size

    def rank(self) -> int:
        """Return the rank in the current communicator, or 0 if there is none."""
        return 0 if self._communicator is None else self._communicator.spec.rank

    def getBackendName(self) -> str:
        """Return the backend name for ``torch.distributed``."""
        return f"torchft_plus-{self.backend_name}"

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"

    # --- collectives -------------------------------------------------------------------------------------------------

    def _usable(self) -> Communicator:
        if self._communicator is None:
            raise CommunicatorError(
                "there is no communicator: configure() the process group, or give it to a Manager"
            )
        if self._communicator.error is not None:
            raise self._communicator.error
        return self._communicator

    def _collective(self, name: str, results: Sequence[Any], *arguments: Any) -> Any:
        """Start the communicator's collective of that name; its future will hold ``results``."""
        work = getattr(self._usable().process_group(), name)(*arguments)
        return work if isinstance(work, OperationWork) else TorchWork(work, results)

    def allreduce(self, tensors: Tensors, opts: AllreduceOptions | ReduceOp | ReduceOp.RedOpType) -> Any:
        """Reduce ``tensors`` in place. On every backend, an average is a sum followed by a division."""
        communicator = self._usable()
        op, divide = as_sum(opts, tensors, communicator.spec.world_size)
        return OperationWork([communicator.allreduce(tensor, op) for tensor in tensors], tensors, divide)

    def allreduce_coalesced(self, tensors: Tensors, opts: AllreduceCoalescedOptions) -> Any:
        return self.allreduce(tensors, opts)

    def allgather(self, output_tensors: list[Tensors], input_tensor: Tensors, opts: AllgatherOptions) -> Any:
        return self._collective("allgather", output_tensors, output_tensors, input_tensor, opts)

    def allgather_into_tensor_coalesced(
        self, output_tensors: Tensors, input_tensors: Tensors, opts: AllgatherOptions
    ) -> Any:
        return self._collective(
            "allgather_into_tensor_coalesced", output_tensors, output_tensors, input_tensors, opts
        )

    def alltoall_base(
        self,
        output_buffer: torch.Tensor,
        input_buffer: torch.Tensor,
        output_split_sizes: list[int],
        input_split_sizes: list[int],
        opts: AllToAllOptions,
    ) -> Any:
        return self._collective(
            "alltoall_base",
            [output_buffer],
            output_buffer,
            input_buffer,
            output_split_sizes,
            input_split_sizes,
            opts,
        )

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: AllToAllOptions) -> Any:
        return self._collective("alltoall", outputs, outputs, inputs, opts)

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: AllgatherOptions) -> Any:
        return self.allgather_into_tensor_coalesced([output], [input], opts)

    def reduce_scatter_single(
        self, output: torch.Tensor, input: torch.Tensor, opts: ReduceScatterOptions
    ) -> Any:
        return self.reduce_scatter_tensor_coalesced([output], [input], opts)

    # torch.distributed calls these names before 2.13.
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single

    def reduce(self, tensors: Tensors, opts: Any) -> Any:
        return self._collective("reduce", tensors, tensors, opts)

    def gather(self, outputs: list[Tensors], inputs: Tensors, opts: Any) -> Any:
        return self._collective("gather", outputs, outputs, inputs, opts)

    def scatter(self, outputs: Tensors, inputs: list[Tensors], opts: Any) -> Any:
        return self._collective("scatter", outputs, outputs, inputs, opts)

    def barrier(self, opts: BarrierOptions | None = None) -> Any:
        return self._collective("barrier", [], opts or BarrierOptions())

    def broadcast(self, tensor_list: Tensors, opts: BroadcastOptions) -> Any:
        return self._collective("broadcast", tensor_list, tensor_list, opts)

    def broadcast_one(self, tensor: torch.Tensor, root: int) -> Any:
        """Broadcast one tensor from replica rank ``root``."""
        options = BroadcastOptions()
        options.rootRank = root
        return self.broadcast([tensor], options)

    def recv(self, tensors: Tensors, src_rank: int, tag: int) -> Any:
        return self._collective("recv", tensors, tensors, src_rank, tag)

    def reduce_scatter(
        self, output_tensors: Tensors, input_tensors: list[Tensors], opts: ReduceScatterOptions
    ) -> Any:
        return self._collective("reduce_scatter", output_tensors, output_tensors, input_tensors, opts)

    def reduce_scatter_tensor_coalesced(
        self, output_tensors: Tensors, input_tensors: Tensors, opts: ReduceScatterOptions
    ) -> Any:
        return self._collective(
            "reduce_scatter_tensor_coalesced", output_tensors, output_tensors, input_tensors, opts
        )

    def send(self, tensors: Tensors, dst_rank: int, tag: int) -> Any:
        return self._collective("send", tensors, tensors, dst_rank, tag)


class ProcessGroupGloo(ProcessGroup):
    """A process group between replicas that uses gloo, for CPU tensors."""

    backend_name = "gloo"


class ProcessGroupNCCL(ProcessGroup):
    """A process group between replicas that uses NCCL, or RCCL in a ROCm build of torch.

    Tensors must be on the GPU that was current when the group was first configured. A Manager uses the GPU of its
    model, or else the one that is current at the first step. A collective is ordered after the work on the caller's
    current stream. ``wait`` blocks the host until the collective has finished, and raises if it failed.
    """

    backend_name = "nccl"


class ProcessGroupDummy(ProcessGroup):
    """A process group without peers, in which every reduction returns its input. For tests and experiments.

    Args:
        rank, world: the values that ``rank()`` and ``size()`` return.
    """

    backend_name = "gloo"

    def __init__(self, rank: int = 0, world: int = 1) -> None:
        super().__init__()
        self._dummy_rank = rank
        self._dummy_world = world
        self.configure_count = 0
        self.reconfigure_count = 0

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
        """Count the call in ``configure_count``. There are no peers to connect to."""
        del store_addr, replica_id, rank, world_size, quorum_id, group_rank, group_world_size, global_ranks
        self.configure_count += 1

    def reconfigure(self, opts: Any) -> Any:
        """Count the call in ``reconfigure_count``."""
        del opts
        self.reconfigure_count += 1
        return FinishedWork([])

    def size(self) -> int:
        return self._dummy_world

    def rank(self) -> int:
        return self._dummy_rank

    def getBackendName(self) -> str:
        return "torchft_plus-dummy"

    def _usable(self) -> Communicator:
        if self._communicator is None:
            spec = CommunicatorSpec(
                HashStore(), rank=0, world_size=1, quorum_id=0, timeout_ms=self._timeout_ms
            )
            self._replace(self.backend().create(spec), owned=True)
        return super()._usable()


def create_store_client(store_addr: str, timeout: timedelta) -> PrefixStore:
    """Return a client of the TCP store at ``store_addr`` ("host:port/prefix").

    Raises:
        ValueError: ``store_addr`` is not of that form.
    """
    return _connect_store(store_addr, round(timeout.total_seconds() * 1000))


def reconfigure_with_store(
    pg: Any,
    store_addr: str,
    rank: int,
    world_size: int,
    timeout: timedelta = timedelta(seconds=deadlines.PROCESS_GROUP_S),
) -> None:
    """Exchange handles through a store and call ``pg.reconfigure``, for a group that is used without a Manager.

    Args:
        pg: a ``ProcessGroup``, or one of torch's that was created with ``enable_reconfigure=True``.
        store_addr: "host:port/prefix" of a TCP store. Use a different prefix for each call.
        rank, world_size: this process's rank in the new group, and the group's size.
        timeout: limit for the exchange, and for the reconfiguration of one of torch's groups.

    Raises:
        ValueError: ``store_addr`` is not of that form.
        RuntimeError: a peer did not arrive.
    """
    store = create_store_client(store_addr, timeout)
    if isinstance(pg, ProcessGroup):
        pg._identity.host = bind_address(store)  # pyright: ignore[reportPrivateUsage]
    store.set(f"handle/{rank}", pg.get_reconfigure_handle())
    if rank == 0:
        store.set("uuid", str(secrets.randbits(63)))
    options = ReconfigureOptions()
    options.handles = [store.get(f"handle/{peer}").decode() for peer in range(world_size)]
    options.uuid = int(store.get("uuid"))
    options.timeout = timeout
    pg.reconfigure(options).wait()


def _sealed(spec: CommunicatorSpec, scope: str) -> CommunicatorSpec:
    """Return ``spec`` with a rendezvous in its store that needs the token. A worker has only the read-only one."""
    store = SealedStore(spec.store, Security.resolve().read_only().token, scope)
    rendezvous = StoreRendezvous(store, spec.rank)
    return replace(spec, store=HashStore(), rendezvous=rendezvous, host=bind_address(spec.store))


def _connect_store(address: str, timeout_ms: int) -> PrefixStore:
    location, slash, prefix = address.partition("/")
    try:
        host, port = parse_address(location if slash else "")
    except ValueError:
        raise ValueError(f"store_addr is {address!r}: it must be of the form host:port/prefix") from None
    timeout = timedelta(milliseconds=timeout_ms)
    return PrefixStore(prefix, TCPStore(host, port, is_master=False, timeout=timeout))
