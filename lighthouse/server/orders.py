"""An operator's drain and stop orders. Groups leave by rules M10 and M21, so the quorum core ignores orders."""

from __future__ import annotations

from lighthouse.common import wire
from lighthouse.server.job import Job


def give_order(job: Job, order: str, replica_id: str, now_ms: int, min_replicas: int) -> str:
    """Send "drain" to the group ``replica_id``, or "stop" to all. Return a confirmation message.

    Raises:
        ValueError: the order is invalid or cannot be carried out. Nothing was sent.
    """
    if order not in ("drain", "stop"):
        raise ValueError(f"{order[:40]!r} is not an order: use drain, scale or stop")
    view = job.core.view(now_ms)
    present = {peer.process for peer in view.peers if peer.connected and peer.state != "standby"}
    successors = {peer.process for peer in view.peers if peer.state == "successor"}
    drained = {process for process in present - successors if process.replica_id == replica_id}
    targets = present if order == "stop" else drained
    sessions = [session for session in job.sessions.values() if session.process in targets]
    if not sessions:
        subject = "no group" if order == "stop" else f"no group {replica_id[:128]!r}"
        raise ValueError(
            f"{subject} is connected to job {job.job_id}: torchft-plus status lists the connected groups"
        )
    members = {member.process for member in view.quorum.members} if view.quorum is not None else set()
    remaining = (members & present) - targets - successors
    if order == "drain" and len(remaining) < min_replicas:
        raise ValueError(
            f"without {replica_id} fewer than min_replicas ({min_replicas}) groups would train: stop the run instead"
        )
    for session in sessions:
        session.put(wire.encode_down(wire.Order(stop=order == "stop")))
    message = (
        "an operator is stopping the run" if order == "stop" else f"an operator is draining {replica_id}"
    )
    job.log("decided", message, {})
    count = len(targets - successors)
    return f"{message}: {count} {'group' if count == 1 else 'groups'} will leave after the current step"
