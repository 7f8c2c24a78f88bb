"""torchft's ``ParameterServer``, which opens a process group with each client."""

from __future__ import annotations

import hmac
import json
import logging
import threading
import urllib.request
import uuid
from abc import ABC, abstractmethod
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from lighthouse.common.deadlines import START_S
from lighthouse.common.security import TOKEN_VARIABLE, Security
from torchft_plus.core.communicators.stores import serve_store
from torchft_plus.scripting.torchft_api.process_group.wrappers import SEALED_PREFIX, ProcessGroup

logger = logging.getLogger(__name__)

_PARAMETER_SERVER_S = START_S
"""The wait for a ``ParameterServer`` to open a session."""
_SESSION_PATH = "/new_session"
_ANSWER_LIMIT_BYTES = 65_536


def _credential() -> str:
    """Return a header that a rank and a worker can both compute. It is sent in the clear, so it is good for nothing else."""
    return (
        "Bearer "
        + hmac.digest(Security.resolve().read_only().token.encode(), b"parameter server", "sha256").hex()
    )


class ParameterServer(ABC):
    """Serve sessions, each a process group with the server as rank 0 and the client as rank 1.

    Only a client with the server's token gets a session (docs/security.md).

    Args:
        port: port of the HTTP server at which clients request a session. 0 picks a free port.
        store_port: port of the TCP store for the rendezvous. 0 picks a free port.
        host: address to bind and advertise.
    """

    def __init__(self, port: int, store_port: int = 0, *, host: str = "127.0.0.1") -> None:
        self._host = host
        self._credential = _credential()
        self._store = serve_store(host, round(1000 * _PARAMETER_SERVER_S), store_port)
        server = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                server._answer(self)

            def log_message(self, format: str, *args: Any) -> None:
                logger.debug(format, *args)

        self._http = ThreadingHTTPServer((host, port), Handler)
        self._http.daemon_threads = True
        self._thread = threading.Thread(target=self._http.serve_forever, name="parameter-server", daemon=True)
        self._thread.start()

    def address(self) -> str:
        """Return the URL that clients pass to ``new_session``."""
        return f"http://{self._host}:{self._http.server_port}{_SESSION_PATH}"

    def shutdown(self) -> None:
        """Stop accepting sessions. Running sessions continue."""
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()

    @classmethod
    @abstractmethod
    def new_process_group(cls) -> ProcessGroup:
        """Return a new, unconfigured process group. Called on both server and client."""

    @abstractmethod
    def forward(self, session_id: str, pg: ProcessGroup) -> None:
        """Serve one session, on its own thread. The session ends when this method returns or raises."""

    @classmethod
    def new_session(cls, address: str) -> ProcessGroup:
        """Connect to the server at ``address`` as a client, and return the session's process group.

        Raises:
            OSError: the server cannot be reached, or has another token.
            CommunicatorError: the server did not join the rendezvous.
        """
        request = urllib.request.Request(address, headers={"Authorization": _credential()})
        with urllib.request.urlopen(request, timeout=_PARAMETER_SERVER_S) as answer:
            session = json.loads(answer.read(_ANSWER_LIMIT_BYTES))
        pg = cls.new_process_group()
        pg.configure(session["store_addr"], f"client of {session['session_id']}", rank=1, world_size=2)
        return pg

    def _answer(self, request: BaseHTTPRequestHandler) -> None:
        if not hmac.compare_digest(
            request.headers.get("Authorization", "").encode(), self._credential.encode()
        ):
            request.send_error(401, f"give the client and the server the same {TOKEN_VARIABLE}")
            return
        if request.path != _SESSION_PATH:
            request.send_error(404, f"unknown path: request {_SESSION_PATH}")
            return
        session_id = uuid.uuid4().hex
        store_addr = f"{self._host}:{self._store.port}/{SEALED_PREFIX}{session_id}"
        body = json.dumps({"session_id": session_id, "store_addr": store_addr}).encode()
        request.send_response(200)
        request.send_header("Content-Type", "application/json")
        request.send_header("Content-Length", str(len(body)))
        request.end_headers()
        request.wfile.write(body)
        threading.Thread(
            target=self._serve, args=(session_id, store_addr), name=f"session-{session_id}", daemon=True
        ).start()

    def _serve(self, session_id: str, store_addr: str) -> None:
        pg = self.new_process_group()
        try:
            pg.configure(store_addr, f"server of {session_id}", rank=0, world_size=2)
            self.forward(session_id, pg)
        except Exception:  # one session's failure must not end the others
            logger.exception("session %s failed", session_id)
        finally:
            pg.shutdown()
