"""A minimal JSON-over-HTTP client for etcd and Kubernetes."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Collection, Generator, Iterator, Mapping
from typing import Any


class ApiError(OSError):
    """The server did not answer, or returned an error."""

    status = 0
    """The HTTP status, or 0 if there was no answer."""


def site_context(authority: str | os.PathLike[str] | None) -> ssl.SSLContext:
    """Return a context that trusts the certificates in the file ``authority``, or else the system's. Raises OSError.

    It checks the chain and the host name as ``kubectl`` and ``etcdctl`` do. Unlike Python 3.13, these do not insist on
    extensions that the authorities of many clusters lack. Unlike Python 3.12, they can trust an intermediate authority.
    """
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def call_json(
    method: str,
    url: str,
    body: object,
    *,
    timeout_s: float,
    context: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
    allowed: Collection[int] = (),
) -> tuple[int, Any]:
    """Send one request, bypassing any proxy, and return the HTTP status and the decoded response.

    Args:
        method: The HTTP method.
        url: The URL.
        body: Sent as JSON, unless it is None.
        timeout_s: The timeout for connecting and for each read, in seconds.
        context: The TLS context for an https URL.
        headers: Additional headers.
        allowed: Error statuses to return, with None as the response, instead of raising.

    Raises:
        ApiError: The server did not answer, or returned an error status that is not in ``allowed``.
    """
    try:
        with _reply(method, url, body, timeout_s, context, headers) as reply:
            return reply.status, json.load(reply)
    except ApiError as error:
        if error.status in allowed:
            return error.status, None
        raise


def stream_json(
    url: str,
    *,
    timeout_s: float,
    context: ssl.SSLContext | None = None,
    headers: Mapping[str, str] | None = None,
) -> Iterator[Any]:
    """Send a GET request, and yield each line of the response as it arrives, decoded. See ``call_json``."""
    with _reply("GET", url, None, timeout_s, context, headers) as reply:
        for line in reply:
            yield json.loads(line)


@contextlib.contextmanager
def _reply(
    method: str,
    url: str,
    body: object,
    timeout_s: float,
    context: ssl.SSLContext | None,
    headers: Mapping[str, str] | None,
) -> Generator[http.client.HTTPResponse]:
    """Open a response. A failure to read or decode it within the block raises ApiError too."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(
        url, data, {"Content-Type": "application/json", **(headers or {})}, method=method
    )
    opener = urllib.request.build_opener(
        urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
    )
    try:
        try:
            with opener.open(request, timeout=timeout_s) as reply:
                yield reply
                return
        except urllib.error.HTTPError as error:
            with error:
                status = error.code
                text = error.read(2_000).decode(errors="replace")
    except (OSError, ValueError, http.client.HTTPException) as error:
        raise ApiError(f"{url} did not answer: {getattr(error, 'reason', error)}") from error
    refusal = ApiError(f"{method} {url} was refused with {status}: {' '.join(text.split())[:300]}")
    refusal.status = status
    raise refusal
