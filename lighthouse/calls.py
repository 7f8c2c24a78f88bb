"""Unary calls from launchers and tools to a Lighthouse. Addresses may have any form that ``candidates`` accepts."""

from __future__ import annotations

import json
import socket
import time
import zlib
from collections import deque
from collections.abc import Sequence
from typing import Any

import grpc

from lighthouse.common import wire
from lighthouse.common.addresses import candidates, parse_address
from lighthouse.common.deadlines import STATUS_CALL_S
from lighthouse.common.messages import Finish, Process
from lighthouse.common.security import Security
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import (
    ACT,
    REPORT,
    REPORT_EXIT,
    STATUS,
    TELL,
    WEIGHTS,
    Login,
    ServerNotAuthenticated,
    open_channel,
    target_of,
)
from lighthouse.tls_probe import tls_mismatch

_ORDER_CALL_S = 10.0
"""The wait for the Lighthouse's reply to a command."""
_PAUSE_S = 0.1
_SCALE_S = 30.0
"""The timeout of a call that the Lighthouse forwards to the launcher. It exceeds the Lighthouse's own wait for the answer."""


class LighthouseUnreachable(ConnectionError):
    """The Lighthouse did not answer a call in time."""


class LighthouseRefused(RuntimeError):
    """The Lighthouse rejected the token, TLS settings or version. Retrying cannot help; the message gives the fix."""


def fetch_status(
    address: str,
    job_id: str | None = None,
    *,
    timeout_s: float = STATUS_CALL_S,
    security: Security | None = None,
    wait: bool = True,
) -> pb.StatusReply:
    """Return the status of one job, or of all jobs. With ``wait``, wait for the Lighthouse to start.

    Raises:
        ValueError: bad address.
        LighthouseRefused: the token or TLS settings do not match.
        LighthouseUnreachable: no answer within ``timeout_s``.
    """
    request = pb.StatusRequest(job_id=job_id or "").SerializeToString()
    reply = _call(address, STATUS, request, timeout_s, security, wait)
    return pb.StatusReply.FromString(reply)


def report_exit(
    address: str,
    job_id: str,
    process: Process,
    *,
    timeout_s: float = STATUS_CALL_S,
    security: Security | None = None,
    wait: bool = True,
    finish: Finish | None = None,
) -> bool:
    """Report that ``process`` is certainly dead, because its exit (or PF_EXITING) was observed.

    If ``process`` names no incarnation, the group's incarnation in the last quorum is meant. ``wait`` is as for
    ``fetch_status``. A process that reports its own exit passes ``finish`` if its script has succeeded.

    Returns:
        True if the job knows the process.

    Raises:
        ValueError: bad address, or the Lighthouse refused the request.
        LighthouseRefused: the token or TLS settings do not match.
        LighthouseUnreachable: no answer within ``timeout_s``.
    """
    request = pb.ReportExitRequest(job_id=job_id, process=wire.process_out(process))
    if finish is not None:
        request.finish.CopyFrom(pb.Finish(step=finish.step, writer=finish.writer))
    reply = _call(address, REPORT_EXIT, request.SerializeToString(), timeout_s, security, wait)
    return pb.ReportExitReply.FromString(reply).known


def exchange_events(
    address: str, job_id: str, lines: Sequence[bytes], *, timeout_s: float, security: Security | None = None
) -> list[pb.ScaleOrder]:
    """Send lines of a launcher's event log, and return the orders that it has not answered yet.

    Raises the same errors as ``report_exit``.
    """
    left = deque((0, line) for line in lines if len(line) <= wire.MAX_EVENT_BYTES)
    while True:
        batch = wire.take_batch(left)
        for _ in batch:
            left.popleft()
        events = wire.events_out(wire.Events(0, batch))
        request = pb.TellRequest(job_id=job_id, events=events, takes_orders=not left).SerializeToString()
        reply = _call(address, TELL, request, timeout_s, security, wait=False)
        if not left:
            return list(pb.TellReply.FromString(reply).orders)


def tell_events_of(
    process: Process,
    address: str,
    job_id: str,
    events: wire.Events,
    *,
    timeout_s: float,
    security: Security | None = None,
    repeated: wire.Events | None = None,
) -> None:
    """Send the events of a group whose stream has ended.

    ``repeated`` holds earlier lines that were sent on the stream, but may not have arrived. The Lighthouse skips the lines
    that it has already received.
    """
    number = events.first_line
    left = deque(line for line in events.lines if len(line[1]) <= wire.MAX_EVENT_BYTES)
    earlier = wire.events_out(repeated) if repeated and repeated.lines else None
    while left or earlier is not None:
        batch = wire.take_batch(left)
        request = pb.TellRequest(
            job_id=job_id,
            events=wire.events_out(wire.Events(number, batch)),
            process=wire.process_out(process),
            repeated=earlier,
        )
        earlier = None
        _call(address, TELL, request.SerializeToString(), timeout_s, security, wait=False)
        number += len(batch)
        for _ in batch:
            left.popleft()


def fetch_report(
    address: str,
    job_id: str = "",
    *,
    security: Security | None = None,
    timeout_s: float = _ORDER_CALL_S,
) -> dict[str, Any]:
    """Return a job's report (docs/monitoring.md). ``job_id`` may be empty if the Lighthouse has only one job."""
    request = pb.StatusRequest(job_id=job_id).SerializeToString()
    reply = _call(address, REPORT, request, timeout_s, security, wait=False)
    return json.loads(zlib.decompress(pb.ReportReply.FromString(reply).deflated_json))


def give_order(
    address: str, job_id: str, order: str, replica_id: str, *, security: Security | None = None
) -> str:
    """Send "drain" to one group or "stop" to all, and return the Lighthouse's confirmation message."""
    request = pb.ActRequest(job_id=job_id, action=order, replica_id=replica_id).SerializeToString()
    return pb.ActReply.FromString(_call(address, ACT, request, _ORDER_CALL_S, security, wait=False)).sentence


def ask_for_save(address: str, job_id: str, order: str, *, security: Security | None = None) -> pb.ActReply:
    """Give the order to save whose ID is ``order``, unless the Lighthouse has it already. Return its state."""
    request = pb.ActRequest(job_id=job_id, action="save", order=order).SerializeToString()
    return pb.ActReply.FromString(_call(address, ACT, request, _ORDER_CALL_S, security, wait=False))


def exchange_weights(
    address: str, request: pb.WeightsRequest, *, timeout_s: float, security: Security
) -> pb.WeightsReply:
    """Send the report of a learner or a reader of published weights. Raises the same errors as ``report_exit``."""
    try:
        reply = _call(address, WEIGHTS, request.SerializeToString(), timeout_s, security, wait=False)
    except LighthouseUnreachable as error:
        if isinstance(error.__cause__, grpc.Call) and error.__cause__.code() is grpc.StatusCode.UNIMPLEMENTED:
            text = f"the Lighthouse at {address} is too old for published weights: upgrade it"
            raise LighthouseRefused(text) from error
        raise
    return pb.WeightsReply.FromString(reply)


def scale(address: str, job_id: str, replicas: int, *, security: Security | None = None) -> str:
    """Ask the job's launcher for ``replicas`` groups, and return its confirmation. Raises ValueError if it refuses."""
    return _ask_launcher(address, pb.ActRequest(job_id=job_id, action="scale", replicas=replicas), security)


def fetch_stacks(address: str, job_id: str, *, security: Security | None = None) -> str:
    """Ask the job's launcher for the stacks of all ranks, and return them as text. Raises ValueError if it cannot."""
    return _ask_launcher(address, pb.ActRequest(job_id=job_id, action="stacks"), security)


def _ask_launcher(address: str, request: pb.ActRequest, security: Security | None) -> str:
    timeout_s = _SCALE_S * (address.count(",") + 1)  # ``_call`` divides it among the addresses.
    reply = _call(address, ACT, request.SerializeToString(), timeout_s, security, wait=False)
    return pb.ActReply.FromString(reply).sentence


def _call(
    address: str, method: str, request: bytes, timeout_s: float, security: Security | None, wait: bool = True
) -> bytes:
    """Try each address in turn, and return the first reply. The default ``security`` is the environment's."""
    security = Security.resolve() if security is None else security
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            choices = candidates(address)
        except OSError as error:
            raise LighthouseUnreachable(f"{address} cannot be read: {error.strerror}") from error
        if len(choices) == 1:
            return _call_one(choices[0], method, request, timeout_s, security, wait)
        failures: list[str] = []
        for choice in choices:
            try:
                return _call_one(choice, method, request, timeout_s / len(choices), security, wait=False)
            except LighthouseUnreachable as error:
                failures.append(str(error))
        if not wait or time.monotonic() >= end_s:
            raise LighthouseUnreachable("; ".join(failures))
        time.sleep(_PAUSE_S)


def _call_one(
    address: str, method: str, request: bytes, timeout_s: float, security: Security, wait: bool
) -> bytes:
    with open_channel(target_of(address), security) as channel:
        try:
            login = Login(channel, security, timeout_s, wait)
            reply, call = channel.unary_unary(method).with_call(
                request, timeout=timeout_s, wait_for_ready=wait, metadata=login.metadata
            )
            login.check(call)
            return reply
        except (grpc.RpcError, ServerNotAuthenticated) as error:
            if isinstance(error, grpc.Call) and error.code() is grpc.StatusCode.INVALID_ARGUMENT:
                raise ValueError(error.details()) from error
            message = refusal(address, error, security)
            if message:
                raise LighthouseRefused(message) from error
            raise LighthouseUnreachable(
                f"the Lighthouse at {address} did not answer: {_diagnosis(address, timeout_s) or why(error)}"
            ) from error


def refusal(address: str, error: Exception, security: Security) -> str | None:
    """Return a message if the token, TLS settings or version caused ``error``. May block to probe the port."""
    code = error.code() if isinstance(error, grpc.Call) else None
    reason = None
    if code is grpc.StatusCode.UNAUTHENTICATED or isinstance(error, ServerNotAuthenticated):
        reason = why(error)
    elif code in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
        reason = tls_mismatch(address, security)
    return None if reason is None else f"the Lighthouse at {address} cannot be used: {reason}"


def _diagnosis(address: str, timeout_s: float) -> str | None:
    """Return why a connection fails, since gRPC reports "Deadline Exceeded" for every cause."""
    host, port = parse_address(address)
    try:
        socket.create_connection((host, port), min(1.0, timeout_s)).close()
    except socket.gaierror:
        return f"the host name {host!r} cannot be resolved"
    except ConnectionRefusedError:
        return f"nothing listens on port {port}"
    except OSError as error:
        return f"its host cannot be reached ({error})"
    return None


def why(error: Exception) -> str:
    """Return the message of a failed call or stream."""
    if isinstance(error, grpc.Call):
        return error.details() or str(error.code())
    return str(error) or "no response"
