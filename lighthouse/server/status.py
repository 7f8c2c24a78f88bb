"""The Lighthouse's status, as protobuf and as text."""

from __future__ import annotations

from lighthouse.common import wire
from lighthouse.core.ids import quorum_number
from lighthouse.core.interface import JobView, PeerView
from lighthouse.history.event import line_of
from lighthouse.history.suspects import Suspects
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.torchft.interface import JOB_ID as TORCHFT_JOB

_STATES = {"overdue": "stalled", "excluded": "evicted"}
"""Display names of the states in ``PeerStatus``."""


def job_status(job_id: str, view: JobView) -> pb.JobStatus:
    """Convert a job's view to protobuf."""
    return pb.JobStatus(
        job_id=job_id,
        epoch=view.epoch,
        quorum=wire.quorum_out(view.quorum) if view.quorum is not None else None,
        round=view.round,
        waiting=view.waiting,
        peers=[_peer_status(peer) for peer in view.peers],
        story=view.story,
        late=view.late,
    )


def _peer_status(peer: PeerView) -> pb.PeerStatus:
    return pb.PeerStatus(
        process=wire.process_out(peer.process),
        connected=peer.connected,
        asked=peer.asked,
        state=peer.state,
        position=wire.position_out(peer.position) if peer.position is not None else None,
        address=peer.address,
        silent_ms=peer.silent_ms,
    )


def suspect_statuses(suspects: Suspects) -> list[pb.SuspectStatus]:
    """Convert the groups that fail the link tests to protobuf."""
    return [
        pb.SuspectStatus(
            replica_id=name, text=suspect.text, event=line_of(suspects.last_tests[name]).decode()
        )
        for name, suspect in suspects.current.items()
    ]


def silent_groups(view: JobView, limit_ms: int) -> set[str]:
    """Return the groups from which no message arrived within ``limit_ms``. Standbys do not count."""
    peers = [peer for peer in view.peers if peer.state != "standby"]
    heard = {peer.process.replica_id for peer in peers if peer.silent_ms <= limit_ms}
    return {peer.process.replica_id for peer in peers} - heard


def describe(reply: pb.StatusReply) -> str:
    """Format the status for a terminal."""
    return "\n".join(line for job in reply.jobs for line in _describe_job(job)) or "no job has connected yet"


def _describe_job(job: pb.JobStatus) -> list[str]:
    is_torchft = job.job_id == TORCHFT_JOB
    remark = " (torchft's managers: they request a quorum in every step)" if is_torchft else ""
    lines = [f"job {job.job_id}{remark}"]
    if job.HasField("quorum"):
        names = ", ".join(m.process.replica_id for m in job.quorum.members)
        lines.append(
            f"  quorum {quorum_number(job.quorum.id)}: {names}; formed at step {job.quorum.base.step}"
        )
        lines.append(f"  formed because: {job.quorum.reason}")
    else:
        lines.append("  no quorum yet")
    if job.round:
        lines.append(f"  forming a new quorum: {job.round}")
    if job.waiting:
        lines.append(f"  waiting {job.waiting}")
    for peer in job.peers:
        name = (
            peer.process.replica_id
            if is_torchft
            else f"{peer.process.replica_id}/{peer.process.incarnation[:6]}"
        )
        place = f"{name} at {peer.address}"
        step = max(peer.position.head.step, peer.position.progress.step)  # Heartbeats carry no head.
        progress = f"step {step}, {peer.position.progress.phase or 'no phase'}"
        asked = ", waiting for a quorum" if peer.asked else ""
        lines.append(
            f"  {_STATES.get(peer.state, peer.state):9} {place}: {progress}, last seen {peer.silent_ms} ms ago{asked}"
        )
    lines += [f"  {'suspect':9} {suspect.text}" for suspect in job.suspects]
    for reader in job.readers:
        version = (
            f"step {reader.head.step}, {reader.age_ms / 1000:.1f} s old, {reader.steps_behind} steps behind"
        )
        lines.append(
            f"  {'reader':9} {reader.worker} of {reader.name}: {version if reader.HasField('head') else 'no version yet'}, "
            f"last seen {reader.silent_ms} ms ago"
        )
    return lines
