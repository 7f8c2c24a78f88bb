"""Token authentication for the Lighthouse's gRPC methods."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Any

import grpc
import grpc.aio

from lighthouse.common.challenge import Challenger
from lighthouse.common.security import WRONG_TOKEN, Security, SecurityError, given_security, with_token
from lighthouse.common.unauthenticated import RejectedCallers
from lighthouse.common.versions import PROTOCOL
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import SERVICE

logger = logging.getLogger(__name__)

TORCHFT_HAS_NO_TOKEN = (
    "this Lighthouse requires a token, which torchft's managers cannot send: start it with --insecure "
    "(insecure=True for LighthouseServer) on a network that you trust, or train with torchft_plus"
)

Context = grpc.aio.ServicerContext[Any, Any]
Handler = Callable[[Any, Context], Awaitable[Any]]


def lighthouse_security(security: Security | None, insecure: bool) -> Security:
    """Like ``with_token``, but an ``insecure`` Lighthouse also starts where the user can have no token."""
    given = given_security() if security is None else security
    try:
        return with_token(given)
    except SecurityError as error:
        if not insecure:
            raise
        logger.warning("only torchft's managers can use this Lighthouse: %s", error)
        return given


class TokenGuard:
    """Rejects calls that do not prove the token with UNAUTHENTICATED.

    With ``insecure`` it also accepts calls that claim no token. It still proves its own to callers that have one, so no
    client ever has to trust a server without a proof.

    The health service is exempt, because an orchestrator's probe has no token and learns nothing about the run.
    """

    def __init__(self, security: Security, service: str = SERVICE, *, insecure: bool = False) -> None:
        self._open = insecure or not security.token
        self._read_only_token = security.read_only().token
        self._challenger = Challenger(security.token, service)
        self._refusals = RejectedCallers(logger, "a caller")

    async def challenge(self, _request: bytes, _context: Context) -> bytes:
        """The handler of ``Challenge``."""
        return pb.ChallengeReply(
            challenge=self._challenger.challenge(), protocol=PROTOCOL
        ).SerializeToString()

    def protect(
        self, handler: Handler, refusal: str = WRONG_TOKEN, for_readers: Handler | None = None
    ) -> Handler:
        """Wrap ``handler`` so that callers without the run's token get the error message ``refusal``.

        Callers with the read-only token are refused too, unless there is a handler ``for_readers``.
        """

        async def guarded(request: Any, context: Context) -> Any:
            metadata: Any = context.invocation_metadata() or ()
            response = str(dict(metadata).get("authorization", ""))
            chosen = handler
            if response or not self._open:
                proof = self._challenger.verify(response)
                if proof is None and for_readers is not None:
                    proof = self._challenger.verify(response, self._read_only_token)
                    chosen = for_readers
                if proof is None:
                    if any(self._challenger.is_late(response, one) for one in (None, self._read_only_token)):
                        # A refusal would be final.
                        return await context.abort(grpc.StatusCode.UNAVAILABLE, "the challenge has expired")
                    self._refusals.add(refusal, context.peer())
                    return await context.abort(grpc.StatusCode.UNAUTHENTICATED, refusal)
                await context.send_initial_metadata((("proof", proof),))
            return await chosen(request, context)

        return guarded
