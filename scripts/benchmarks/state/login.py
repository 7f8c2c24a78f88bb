"""Lets a proxy stand between a reader and a donor. A login is valid for one address, so it cannot be forwarded."""

from __future__ import annotations

import http.client
import socket

import xxhash

from lighthouse.common.addresses import parse_address
from lighthouse.common.challenge import Challenger, respond
from lighthouse.common.security import Security
from torchft_plus.core.state.transport.http import (
    CHALLENGE_PATH,
    CHECKSUM_HEADER,
    LOGIN_PATH,
    request_head,
    response_head,
)


def log_in_both(reader: socket.socket, own_address: str, donor_address: str) -> socket.socket:
    """Answer the reader's login, and return a connection that is logged in at the donor. Raises OSError."""
    token = Security.resolve().token
    challenger = Challenger(token, own_address)
    donor = socket.create_connection(parse_address(donor_address))
    try:
        challenge = _ask(donor, request_head("GET", CHALLENGE_PATH, donor_address))
        response = respond(token, donor_address, challenge).text
        _ask(donor, request_head("POST", f"{LOGIN_PATH}?response={response}", donor_address))
        _read_path(reader)
        _answer(reader, challenger.challenge())
        proof = challenger.verify(_read_path(reader).partition("response=")[2])
        if proof is None:
            raise ConnectionRefusedError("the reader has another token")
        _answer(reader, proof.encode())
    except BaseException:
        donor.close()
        raise
    return donor


def _ask(donor: socket.socket, request: bytes) -> bytes:
    donor.sendall(request)
    with http.client.HTTPResponse(donor) as response:
        response.begin()
        return response.read()


def _read_path(reader: socket.socket) -> str:
    head = b""
    while not head.endswith(b"\r\n\r\n"):
        if not (data := reader.recv(4096)):
            raise ConnectionResetError("the reader has left")
        head += data
    return head.split()[1].decode()


def _answer(reader: socket.socket, body: bytes) -> None:
    reader.sendall(response_head(200, len(body), {CHECKSUM_HEADER: xxhash.xxh3_128_hexdigest(body)}) + body)
