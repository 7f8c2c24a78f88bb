"""Receives a snapshot over a communicator, straight into the joiner's tensors. ``transport.link`` has the messages.

Unlike a download, it retries nothing. Every donor is a member of the communicator, so a failure ends the quorum.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait

import torch

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.device.threads import training_stream
from torchft_plus.core.state.errors import DigestError, StateError
from torchft_plus.core.state.joiner import kept
from torchft_plus.core.state.joiner.donor_choice import largest_set
from torchft_plus.core.state.joiner.donor_connection import DonorConnection, DonorRefusal
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.joiner.fetch_worker import describe
from torchft_plus.core.state.model.load_plan import LoadPlan, bytes_between, unshared_digest
from torchft_plus.core.state.model.manifest import Manifest, head_name
from torchft_plus.core.state.model.manifest_parser import parse_manifest
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.segments import segments_of
from torchft_plus.core.state.transport.connection import NOT_YET
from torchft_plus.core.state.transport.link import DIGEST_BYTES, Link, Parcel, Request, Row, plan_orders

_POLL_S = 0.02


def receive_state(
    registry: StateRegistry,
    head: Head,
    donors: Mapping[str, int],
    connect: Callable[[], Link],
    *,
    transfer_stall_ms: int,
    cancel: threading.Event,
    on_progress: Callable[[int, int], None] = lambda done_bytes, size_bytes: None,
    on_bytes: Callable[[int], None] = lambda count: None,
    security: Security | None = None,
) -> FetchReport:
    """Receive snapshot ``head`` from donors that call ``send_state``. The result is that of ``fetch_state``.

    Args:
        registry: The registry that receives the state.
        head: The snapshot.
        donors: The rank of each donor in the communicator, by the address of its state server.
        connect: Returns the communicator. It is called late, so that its build overlaps with the planning.
        transfer_stall_ms, cancel, on_progress, on_bytes, security: See ``fetch_state``.

    Raises:
        StateError: No donor provides the snapshot, it does not fit, or its digest is wrong. The donors may still be
            waiting, so the caller must end the quorum.
        CommunicatorError: The link has failed.
    """
    started_s = time.monotonic()
    manifests, notes = _read_manifests(head, list(donors), transfer_stall_ms, security, cancel)
    if cancel.is_set() or not manifests:
        why = "it was cancelled" if cancel.is_set() else "; ".join(notes)
        raise StateError(f"version {head_name(head)} could not be fetched: {why}")
    agreeing = _agreeing(manifests)
    notes += [
        f"donor {address}: its state differs from that of {agreeing[0]} at the same step"
        for address in manifests
        if address not in agreeing
    ]
    manifest = manifests[agreeing[0]]

    with training_stream():  # Memory allocated here becomes optimizer state.
        plan = registry.plan_load(manifest)
    registry.begin_load(manifest)
    present = plan.reuse(kept.take(), on_bytes)
    planned = plan_orders(segments_of(manifest.tensors), present, len(agreeing))
    orders: dict[int, list[Row]] = {rank: [] for rank in donors.values()}
    orders.update(zip([donors[address] for address in agreeing], planned, strict=True))
    # The manifest's digest leaves out the tensors that may differ between replicas. They come from the first donor
    # alone, so it is asked for their digest.
    has_unshared = not all(spec.shared for spec in manifest.tensors)
    digest_rank = donors[agreeing[0]] if has_unshared else None

    link = connect()
    _send_orders(link, orders, digest_rank)
    size_bytes = _receive_rounds(link, plan, orders, on_bytes, on_progress)
    donors_digest = None if digest_rank is None else _receive_digest(link, digest_rank)

    plan.finish()
    if not _is_intact(plan, donors_digest, on_bytes):
        raise DigestError(
            f"version {head_name(head)} was received, but its digest differs from the donors': "
            "a tensor was modified on a donor or on this rank, or was corrupted on its way"
        )
    return FetchReport(
        head=head,
        size_bytes=size_bytes,
        seconds=time.monotonic() - started_s,
        donors=tuple(address for address in agreeing if orders[donors[address]]),
        refetched_bytes=0,
        notes=tuple(notes),
        plan=plan,
    )


# --- the manifest ---


def _read_manifests(
    head: Head, addresses: Sequence[str], stall_ms: int, security: Security | None, cancel: threading.Event
) -> tuple[dict[str, Manifest], list[str]]:
    """Return the manifests by address, and a note for each donor that has not provided one.

    A donor that has not reached the boundary is waited for, since the step needs it too. The step's deadline ends the
    quorum, and with it this wait.
    """
    connections: list[DonorConnection] = []

    def read(address: str) -> bytes:
        # For a reader with a name, the donor would copy its state.
        connection = DonorConnection(address, head, None, stall_ms, security)
        connections.append(connection)
        try:
            connection.open()
            return bytes(connection.manifest(stall_ms // 2))
        finally:
            connections.remove(connection)
            connection.close()

    def read_when_served(address: str) -> bytes:
        while True:
            try:
                return read(address)
            except DonorRefusal as refusal:
                if refusal.status != NOT_YET or cancel.is_set():
                    raise

    with ThreadPoolExecutor(len(addresses), "state-manifest") as pool:
        answers = {address: pool.submit(read_when_served, address) for address in addresses}
        while wait(answers.values(), _POLL_S).not_done:
            if cancel.is_set():
                for connection in list(connections):
                    connection.abort()
    return _parse_answers(head, answers)


def _parse_answers(head: Head, answers: Mapping[str, Future[bytes]]) -> tuple[dict[str, Manifest], list[str]]:
    """Return the manifests among the donors' finished answers, and a note for each other answer."""
    manifests: dict[str, Manifest] = {}
    notes: list[str] = []
    parsed: dict[bytes, Manifest] = {}  # Donors usually send the same text, which may have megabytes.
    for address, answer in answers.items():
        try:
            text = answer.result()
            if text not in parsed:
                parsed[text] = parse_manifest(text, head)
            manifests[address] = parsed[text]
        except (OSError, ValueError, StateError) as error:
            notes.append(f"donor {address}: {describe(error)}")
    return manifests, notes


def _agreeing(manifests: Mapping[str, Manifest]) -> list[str]:
    """Return the largest set of donors that have the same state in the same layout, by replica rank."""
    digests = {address: manifest.state_digest for address, manifest in manifests.items()}
    digest = largest_set(digests, list(manifests))
    alike = [address for address in manifests if digests[address] == digest]
    return [address for address in alike if manifests[address].tensors == manifests[alike[0]].tensors]


# --- the bytes ---


def _send_orders(link: Link, orders: Mapping[int, list[Row]], digest_rank: int | None) -> None:
    """Send every donor its request, so that one without rows continues too. ``digest_rank`` is asked for its digest."""

    def parcel(numbers: Sequence[object], rank: int) -> Parcel:
        return torch.tensor(numbers, dtype=torch.int64, device=link.device).view(-1), rank

    requests = {
        rank: Request(len(rows), wants_digest=int(rank == digest_rank)) for rank, rows in orders.items()
    }
    link.exchange([parcel(request, rank) for rank, request in requests.items()], [])
    row_parcels = [parcel(rows, rank) for rank, rows in orders.items() if rows]
    if row_parcels:
        link.exchange(row_parcels, [])


def _receive_rounds(
    link: Link,
    plan: LoadPlan,
    orders: Mapping[int, list[Row]],
    on_bytes: Callable[[int], None],
    on_progress: Callable[[int, int], None],
) -> int:
    """Receive all rows, and return their size."""
    rounds: defaultdict[int, list[tuple[Row, int]]] = defaultdict(list)
    for rank, rows in orders.items():
        for row in rows:
            rounds[row.round].append((row, rank))
    size_bytes = sum(row.end - row.start for rows in orders.values() for row in rows)
    done_bytes = 0
    for number in sorted(rounds):
        targets = [(bytes_between(plan, row.start, row.end), rank) for row, rank in rounds[number]]
        parcels = [(_reachable(target, link.device), rank) for target, rank in targets]
        link.exchange([], parcels)
        for (target, _), (received, _) in zip(targets, parcels, strict=True):
            if received is not target:
                target.copy_(received)
        round_bytes = sum(len(target) for target, _ in targets)
        done_bytes += round_bytes
        on_bytes(round_bytes)
        on_progress(done_bytes, size_bytes)
    return size_bytes


def _reachable(target: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return ``target``, or a buffer for it if the communicator cannot write to its device."""
    return target if target.device == device else torch.empty_like(target, device=device)


def _receive_digest(link: Link, rank: int) -> bytes:
    digest = torch.empty(DIGEST_BYTES, dtype=torch.uint8, device=link.device)
    link.exchange([], [(digest, rank)])
    return digest.cpu().numpy().tobytes()


def _is_intact(plan: LoadPlan, donors_digest: bytes | None, on_bytes: Callable[[int], None]) -> bool:
    """Return whether the shared tensors have the manifest's digest, and the others have ``donors_digest``."""
    if plan.state_digest(on_bytes) != plan.manifest.state_digest:
        return False
    return donors_digest is None or donors_digest == unshared_digest(plan)
