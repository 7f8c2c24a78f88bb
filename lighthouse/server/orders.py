"""An operator's drain, stop and save orders. Groups leave by rules M10 and M21, so the quorum core ignores orders."""

from __future__ import annotations

import time

from lighthouse.common import wire
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.job import Job

_SAVES_SINCE = 8
"""The first protocol with ``SaveOrder``."""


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


def follow_save(job: Job, name: str, now_ms: int) -> pb.ActReply:
    """Return the state of the order to save ``name``, and send it to the groups if an attempt is due.

    Raises:
        ValueError: the order is new, and no group can take it.
    """
    run = job.history.run
    orders = job.history.save_orders
    sessions = [session for session in job.sessions.values() if session.protocol >= _SAVES_SINCE]
    if not (sessions or orders.knows(name)):
        if job.sessions:
            raise ValueError(f"the groups of job {job.job_id} run a release that cannot save on request")
        raise ValueError(
            f"no group is connected to job {job.job_id}: torchft-plus status lists the connected groups"
        )
    is_over = run.end() is not None and not sessions
    answer = orders.ask(name, run.record.step, run.record.unit, is_over, time.time())
    if answer.to_send:
        job.log("decided", "an operator has asked for a checkpoint", {})
        for session in sessions:
            session.put(wire.encode_down(wire.SaveOrder(answer.to_send)))
    # Under DiLoCo only the counters move between two syncs.
    marks = [peer.position.progress for peer in job.core.view(now_ms).peers if peer.position is not None]
    progress = 0 if answer.is_writing else sum(mark.step + mark.counter for mark in marks) % 2**64
    return pb.ActReply(
        sentence=answer.text, is_open=answer.is_open, has_failed=answer.has_failed, progress=progress
    )
