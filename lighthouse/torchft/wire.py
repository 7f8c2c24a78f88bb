"""Conversion between torchft's protobuf messages and plain values, checked."""

from __future__ import annotations

from lighthouse.common import wire
from lighthouse.common.addresses import MAX_ADDRESS_CHARS
from lighthouse.pb import torchft_pb2 as pb
from lighthouse.torchft.interface import NO_STEP, Participant

MAX_DATA_CHARS = 65_536
MAX_MEMBER_BYTES = 1 << 20
"""A member of torchft 0.3 has a handle of about 150 bytes for each of its ranks."""


def question_in(data: bytes) -> Participant:
    """Parse and validate the requester of a Quorum call. Raises WireError."""
    try:
        request = pb.LighthouseQuorumRequest.FromString(data)
    except wire.DecodeError as error:
        raise wire.WireError(f"the request is not a valid LighthouseQuorumRequest: {error}") from error
    if not request.HasField("requester"):
        raise wire.WireError("requester is missing: set it to the calling replica")
    member = request.requester
    for name in ("address", "store_address", "data"):
        limit = MAX_DATA_CHARS if name == "data" else MAX_ADDRESS_CHARS
        if len(getattr(member, name)) > limit:
            raise wire.WireError(f"requester.{name} has more than {limit} characters")
    serialized = member.SerializeToString()  # protobuf keeps the fields that our schema lacks.
    if len(serialized) > MAX_MEMBER_BYTES:
        raise wire.WireError(f"requester has {len(serialized)} bytes: send at most {MAX_MEMBER_BYTES}")
    return Participant(
        wire.name_in(member.replica_id, "requester.replica_id"),
        member.address,
        wire.number_in(member.step, "requester.step", least=NO_STEP),
        wire.number_in(member.world_size, "requester.world_size"),
        member.shrink_only,
        max(0, member.commit_failures),
        serialized,
    )


def heartbeat_in(data: bytes) -> str:
    """Parse and validate the replica_id of a heartbeat. Raises WireError."""
    try:
        replica_id = pb.LighthouseHeartbeatRequest.FromString(data).replica_id
    except wire.DecodeError as error:
        raise wire.WireError(f"the request is not a valid LighthouseHeartbeatRequest: {error}") from error
    return wire.name_in(replica_id, "replica_id")


def answer_out(quorum_id: int, participants: tuple[Participant, ...], created_s: float) -> bytes:
    """Serialize a quorum as the response to all of its members. ``created_s`` is Unix time."""
    quorum = pb.Quorum(quorum_id=quorum_id)
    quorum.created.FromNanoseconds(int(created_s * 1e9))
    for participant in participants:
        quorum.participants.add(replica_id=participant.replica_id).MergeFromString(participant.serialized)
    return pb.LighthouseQuorumResponse(quorum=quorum).SerializeToString()
