"""Builds the next quorum's communicator, reusing or freeing those of earlier quorums.

Each member publishes its offer once its old kernels have stopped. The exchange of offers is therefore also the barrier after
which it is safe to free memory that the peers' kernels were reading.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from ctypes import byref, c_int
from functools import partial

from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.nccl.api import SHRINK_ABORT, Config, NcclError, UniqueId, release_id
from torchft_plus.core.communicators.nccl.communicator import NcclCommunicator
from torchft_plus.core.communicators.nccl.handle import Handle, free
from torchft_plus.core.communicators.nccl.plan import BuildPlan, choose
from torchft_plus.core.communicators.nccl.settings import NcclSettings
from torchft_plus.core.communicators.rendezvous import StoreRendezvous
from torchft_plus.core.device.memory import FREE_MEMORY_S
from torchft_plus.pb.peer_pb2 import NcclOffer

_POLL_S = 0.001


class Build:
    """One attempt to build a communicator.

    RCCL's init and shrink block even for a non-blocking communicator, and an abort would free the memory that they are using. So
    only the thread in ``run`` aborts the new handle and its parent, once it has returned from the library.

    Args:
        old: Failed communicators that the caller has claimed, oldest first. They are freed whether or not the build succeeds.
    """

    def __init__(
        self, spec: CommunicatorSpec, settings: NcclSettings, old: Sequence[NcclCommunicator]
    ) -> None:
        self.timeout_ms = spec.build_timeout_ms or spec.timeout_ms
        self._end_s = time.monotonic() + self.timeout_ms / 1000
        self._spec = spec
        self._settings = settings
        self._old = old
        self._rendezvous = spec.rendezvous or StoreRendezvous(spec.store, spec.rank)
        self._config = Config.non_blocking(settings.max_ctas)
        self._new = Handle(settings)
        self._own_id: bytes | None = None
        self._unused: list[Handle] = []
        """The old handles that the plan does not build on."""
        self._to_free = [communicator.handle for communicator in old]
        """The handles to free if the build fails, in order."""
        self.in_library = False
        """True during a call that builds. On RCCL, it may never return if a peer dies."""

    def run(self) -> NcclCommunicator:
        """Build the communicator. Use a fresh thread, because a failed init leaves NCCL's thread-local group open.

        Raises:
            RuntimeError: A ``CommunicatorError`` for a missing peer, timeout or cancellation; others from NCCL or the store.
        """
        try:
            return self._run()
        except BaseException:
            free(self._settings, self._to_free, after_grace=True)
            if self._own_id is not None:
                release_id(self._own_id)
            raise

    def abandon(self) -> None:
        """Make ``run`` fail as soon as it can, and free what it does not use in case it is blocked in the library."""
        self._end_s = 0
        if self.in_library:
            free(self._settings, self._unused, after_grace=True)

    def _run(self) -> NcclCommunicator:
        self._settings.enter_thread()
        plan = choose(self._exchange_offers())
        parent = self._old[-1].handle if self._spec.rank < plan.members_with_parent else None
        self._unused = [previous.handle for previous in self._old if previous.handle is not parent]
        # A failed shrink leaves the parent pointing into the child, so the parent goes first. A grow uses the parent's sockets.
        family = [parent, self._new] if plan.way == "shrink" else [self._new, parent]
        self._to_free = [*filter(None, family), *self._unused]
        for communicator in self._old:
            if not communicator.quiet.is_set():
                free(self._settings, [communicator.handle], after_grace=False)
        self._make_room()
        if plan.way == "shrink" and parent is not None:
            self._shrink(plan, parent)
        else:
            self._join(plan, parent)
        self._until(self._new.poll, "the library did not connect all members")
        free(self._settings, [communicator.handle for communicator in self._old], after_grace=False)
        return NcclCommunicator(self._spec, self._settings, self._new, plan)

    def _make_room(self) -> None:
        """If GPU memory is short, free the old communicators now instead of after the build, and then torch's cache."""
        if not self._settings.memory.is_short():
            return
        # The peers are waiting in the library, so most of the time limit must remain.
        end_s = time.monotonic() + min(self.timeout_ms / 3000, FREE_MEMORY_S)
        free(self._settings, self._unused, after_grace=False)
        halfway_s = (time.monotonic() + end_s) / 2
        self._until(
            lambda: all(handle.gone.is_set() for handle in self._unused) or time.monotonic() > halfway_s,
            "the previous communicator's memory was not freed",
        )
        self._settings.memory.make_room(end_s - time.monotonic(), self._spec.cancelled.is_set)

    def _call(self, handle: Handle, name: str, *arguments: object) -> None:
        """Make a call that builds. The flag is set first, so that either ``abandon`` sees it or the call is skipped."""
        self.in_library = True
        try:
            self._check(f"nccl{name} was not reached")
            handle.call(partial(self._settings.nccl.call, name, *arguments))
        finally:
            self.in_library = False

    def _exchange_offers(self) -> list[NcclOffer]:
        # A kernel that does not stop in time must not block the whole quorum.
        stop_by_s = time.monotonic() + self.timeout_ms / 3000
        self._until(
            lambda: (
                all(communicator.is_settled() for communicator in self._old) or time.monotonic() > stop_by_s
            ),
            "the previous communicator's kernels did not stop",
        )
        self._rendezvous.put("offer", self._offer().SerializeToString())
        return [NcclOffer.FromString(self._receive("offer", rank)) for rank in range(self._spec.world_size)]

    def _offer(self) -> NcclOffer:
        features = self._settings.features
        offer = NcclOffer(
            name=secrets.token_hex(8), can_shrink="shrink" in features, can_grow="grow" in features
        )
        for communicator in self._old[-1:]:
            with suppress(NcclError):
                if communicator.quiet.is_set() and communicator.handle.poll():
                    offer.parent = communicator.plan.name
                    offer.parent_size = communicator.spec.world_size
                    offer.parent_rank = communicator.spec.rank
                    offer.can_grow = offer.can_grow and not communicator.handle.revoked
        return offer

    def _shrink(self, plan: BuildPlan, parent: Handle) -> None:
        excluded = (c_int * len(plan.excluded))(*plan.excluded)
        # With this flag the child shares nothing with its parent, which can then be freed.
        arguments = (
            parent.pointer,
            excluded,
            len(excluded),
            byref(self._new.pointer),
            byref(self._config),
            SHRINK_ABORT,
        )
        self._call(parent, "CommShrink", *arguments)
        self._until(
            lambda: parent.poll() and bool(self._new.pointer), "the library did not shrink the communicator"
        )

    def _join(self, plan: BuildPlan, parent: Handle | None) -> None:
        """Start an init or a grow. Rank 0 creates the unique id through which members without a parent connect."""
        nccl = self._settings.nccl
        size = self._spec.world_size
        rank = self._spec.rank
        if rank == 0:
            self._own_id = nccl.unique_id() if parent is None else self._id_for_growth(parent)
            self._rendezvous.put("id", self._own_id)
        # Old members wait for it too, because ncclCommGrow would block until it is made.
        unique_id = UniqueId.from_buffer_copy(self._receive("id", 0))
        pointer = byref(self._new.pointer)
        config = byref(self._config)
        if plan.way == "init":
            self._call(self._new, "CommInitRankConfig", pointer, size, unique_id, rank, config)
        elif parent is None:
            self._call(self._new, "CommGrow", None, size, byref(unique_id), rank, pointer, config)
        else:
            own_id = byref(unique_id) if rank == 0 else None
            self._call(self._new, "CommGrow", parent.pointer, size, own_id, -1, pointer, config)

    def _id_for_growth(self, parent: Handle) -> bytes:
        unique_id = UniqueId()
        self._call(parent, "CommGetUniqueId", parent.pointer, byref(unique_id))
        return bytes(unique_id)

    def _receive(self, topic: str, rank: int) -> bytes:
        while (value := self._rendezvous.get(topic, rank)) is None:
            self._pause(f"replica rank {rank} did not arrive", rank)
        return value

    def _until(self, ready: Callable[[], bool], failure: str) -> None:
        while time.monotonic() > self._end_s or not ready():
            self._pause(failure)

    def _pause(self, failure: str, peer_rank: int | None = None) -> None:
        self._spec.cancelled.wait(_POLL_S)
        self._check(failure, peer_rank)

    def _check(self, failure: str, peer_rank: int | None = None) -> None:
        if self._spec.cancelled.is_set():
            raise CommunicatorError("the quorum was abandoned")
        if time.monotonic() > self._end_s:
            raise CommunicatorTimeout(f"{failure} within {self.timeout_ms} ms", peer_rank)
