"""Lets a claim's holder prove over the network that it is alive, because a cache can hide its heartbeats for any time.

The asker belongs to another launch, and so may have another token. Instead both sides send a digest of the claim's name,
which only a reader of the folder knows. A process that is frozen, or that has inherited the port, proves nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import math
import socket
import threading
import time

from lighthouse.common.addresses import join_address, open_listener
from torchft_plus.core.manager.job.folders.claim_files import name_of
from torchft_plus.core.manager.job.folders.claims import ClaimHolder

_ANSWER_S = 2.0
"""The wait for one answer of a claim's holder. It is asked again until it counts as silent."""
_RETRY_PAUSE_S = 0.1
_QUESTION_S = 0.1
"""The wait for the question on an accepted connection. The kernel holds back those that have sent nothing yet."""


class ClaimPort:
    """Answers for ``holder`` until ``close``. Its thread needs no storage. Raises OSError if it cannot listen."""

    def __init__(self, holder: ClaimHolder) -> None:
        self._proof = _proof_of(holder)
        self._question = _question_for(holder)
        self._listener = open_listener(join_address(holder.ip, 0))
        with contextlib.suppress(OSError):  # A sandbox may lack the option.
            self._listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, math.ceil(_ANSWER_S))
        self.number: int = self._listener.getsockname()[1]
        self._is_closed = False
        threading.Thread(target=self._run, name="folder-owner-port", daemon=True).start()

    def close(self) -> None:
        """Stop answering."""
        self._is_closed = True
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # It ends the thread's ``accept``.

    def _run(self) -> None:
        with self._listener:
            while not self._is_closed:
                try:
                    with self._listener.accept()[0] as connection:
                        connection.settimeout(_QUESTION_S)
                        if hmac.compare_digest(connection.recv(len(self._question)), self._question):
                            connection.sendall(self._proof)
                except OSError:  # The asker has left, or this process is out of descriptors.
                    time.sleep(_RETRY_PAUSE_S)


def answers(holder: ClaimHolder) -> bool:
    """Return True only if the holder certainly still holds its claim."""
    if not holder.port:
        return False
    proof = _proof_of(holder)
    try:
        socket.getaddrinfo(holder.ip, None, flags=socket.AI_NUMERICHOST)  # A name's lookup has no deadline.
        with socket.create_connection((holder.ip, holder.port), _ANSWER_S) as connection:
            connection.sendall(_question_for(holder))
            return connection.recv(len(proof)) == proof
    except (OSError, OverflowError, ValueError):
        return False


def _question_for(holder: ClaimHolder) -> bytes:
    return hmac.digest(_proof_of(holder), b"is this claim held?", "sha256")


def _proof_of(holder: ClaimHolder) -> bytes:
    return hashlib.sha256(name_of(holder).encode(errors="replace")).digest()
