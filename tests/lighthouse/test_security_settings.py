"""How token and TLS are read and checked, without a network."""

from __future__ import annotations

import contextlib
import ssl
from dataclasses import replace
from pathlib import Path

import pytest
from run_security import OTHER_TOKEN, TOKEN, make_tls, mixed

from lighthouse.common.addresses import candidates
from lighthouse.common.security import (
    NO_TLS_ALERT,
    SPEAKS_NO_TLS,
    TLS_ALERT,
    TLS_HANDSHAKE,
    Security,
    SecurityError,
    client_context,
    describe_tls_error,
    fill_context,
    given_security,
    is_mismatch,
    server_context,
    without_security,
)
from lighthouse.common.user_state import user_token


def test_the_environment_takes_precedence_over_the_security_table(tmp_path: Path) -> None:
    tls = make_tls(tmp_path)
    secret = tmp_path / "token"
    secret.write_text(TOKEN + "\n")
    secret.chmod(0o600)
    table = {"token_file": str(secret), "tls_cert": str(tls.certificate), "tls_key": str(tls.key)}
    table |= {"tls_ca": str(tls.authority), "tls_name": ""}
    security = Security.resolve({}, table)
    assert security == Security(TOKEN, tls)
    assert Security.resolve(security.environment()) == security, "children get the same"
    assert Security.resolve({"TORCHFT_PLUS_TOKEN": OTHER_TOKEN}, table).token == OTHER_TOKEN
    assert Security.resolve({}) == Security(user_token()[1])
    assert without_security(security.environment() | {"A": "b", "TORCHFT_LIGHTHOUSE_INSECURE": "1"}) == {
        "A": "b"
    }
    assert TOKEN not in repr(security)


def test_an_invalid_setting_gets_a_one_line_error_without_the_secret(tmp_path: Path) -> None:
    tls = make_tls(tmp_path / "tls")
    other = make_tls(tmp_path / "other")
    secret = tmp_path / "token"
    secret.write_text(TOKEN)
    secret.chmod(0o644)
    empty = tmp_path / "empty"
    empty.write_text("\n")
    empty.chmod(0o600)
    binary = tmp_path / "binary"
    binary.write_bytes(b"\xff")
    files = {"TORCHFT_PLUS_TLS_CERT": str(tls.certificate), "TORCHFT_PLUS_TLS_KEY": str(tls.key)}
    whole = files | {"TORCHFT_PLUS_TLS_CA": str(tls.authority)}
    cases = [
        ({"TORCHFT_PLUS_TOKEN_FILE": str(secret)}, "chmod 600"),
        ({"TORCHFT_PLUS_TOKEN_FILE": str(empty)}, "is empty"),
        ({"TORCHFT_PLUS_TOKEN_FILE": str(tmp_path / "no")}, "cannot be read"),
        ({"TORCHFT_PLUS_TOKEN": "short"}, "TORCHFT_PLUS_TOKEN is not a valid token"),
        ({"TORCHFT_PLUS_TOKEN": TOKEN, "TORCHFT_PLUS_TOKEN_FILE": str(secret)}, "set one of them"),
        (whole | {"TORCHFT_PLUS_TLS_CA": str(binary)}, f"TORCHFT_PLUS_TLS_CA: {binary} is not a text file"),
        (files, "security.tls_ca is missing"),
        (whole | {"TORCHFT_PLUS_TLS_KEY": str(other.key)}, "do not work as a server (KEY_VALUES_MISMATCH)"),
        (whole | {"TORCHFT_PLUS_TLS_CA": str(empty)}, "do not work"),
    ]
    for environment, text in cases:
        with pytest.raises(SecurityError) as caught:
            Security.resolve(environment)
        assert text in str(caught.value)
        assert "short" not in str(caught.value), "no secret in a sentence"
        assert TOKEN not in str(caught.value)
    tls.key.chmod(0o644)
    with pytest.raises(SecurityError, match=r"^TORCHFT_PLUS_TLS_KEY: .*chmod 600"):
        Security.resolve(whole)


def test_the_process_environment_is_the_default_and_a_conflict_is_logged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tls = make_tls(tmp_path)
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(TOKEN)
    more = {"HOME": str(tmp_path), "TORCHFT_PLUS_TOKEN_FILE": "~/token", "TORCHFT_PLUS_TLS_NAME": "ours"}
    for name, value in (Security(tls=tls).environment() | more).items():
        monkeypatch.setenv(name, value)
    assert Security.resolve(table={"tls_name": "ours"}) == Security(TOKEN, replace(tls, name="ours"))
    assert given_security({}, {"tls_name": "ours"}).environment() == {} and not caplog.messages
    assert Security.resolve().environment()["TORCHFT_PLUS_TLS_NAME"] == "ours"
    Security.resolve(table={"tls_name": "theirs"})
    assert "overrides security.tls_name" in caplog.text


def test_either_token_or_tls_guards_a_process(tmp_path: Path) -> None:
    kinds = (Security(), Security(TOKEN), Security(tls=make_tls(tmp_path)))
    assert [(one.guarded, one.describe()) for one in kinds] == [
        (False, "no token, no TLS"),
        (True, "token, no TLS"),
        (True, "no token, TLS"),
    ]


def test_a_bearer_header_needs_the_whole_token_and_tls(tmp_path: Path) -> None:
    security = Security(TOKEN, make_tls(tmp_path))
    assert security.accepts_bearer(f"Bearer {TOKEN}")
    assert not any(
        map(security.accepts_bearer, (f"Bearer {TOKEN[:16]}", f"Bearer {TOKEN}0", f"Basic {TOKEN}"))
    )
    assert not Security(TOKEN).accepts_bearer(f"Bearer {TOKEN}")


def test_old_tls_versions_are_refused_regardless_of_the_default(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
    assert fill_context(context, make_tls(tmp_path)).minimum_version == ssl.TLSVersion.TLSv1_2


def handshake(
    client: ssl.SSLContext, server: ssl.SSLContext, up: bytes = b"", down: bytes = b""
) -> list[str]:
    """Return the errors of both sides, in order. ``up`` and ``down`` are delivered before the handshake."""
    to_server, to_client, complaints = ssl.MemoryBIO(), ssl.MemoryBIO(), []
    to_server.write(up)
    to_client.write(down)
    caller = client.wrap_bio(to_client, to_server, server_hostname="torchft-plus")
    for side in [caller, server.wrap_bio(to_server, to_client, server_side=True)] * 3:
        try:
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        except ssl.SSLError as error:
            complaints.append(describe_tls_error(error))
    return complaints


def test_each_failed_handshake_is_explained(tmp_path: Path) -> None:
    ours, theirs = make_tls(tmp_path / "ours"), make_tls(tmp_path / "theirs")
    client, server = client_context(ours), server_context(ours)
    assert handshake(client, server) == []
    assert "the other side is not accepted" in handshake(client_context(mixed(theirs, ours)), server)[0]
    assert "(tlsv1 alert unknown ca)" in handshake(client_context(theirs), server)[1]
    anonymous = ssl.create_default_context(cafile=ours.authority)
    assert "(peer did not return a certificate)" in handshake(anonymous, server)[0]
    for plain in (b"GET / HTTP/1.1", b"CONNECT host:1", b"anything else"):
        assert handshake(client, server, up=plain)[0] == SPEAKS_NO_TLS
    assert handshake(client, server, down=NO_TLS_ALERT)[0] == SPEAKS_NO_TLS


def test_the_tls_byte_constants_match_the_standard() -> None:
    assert (NO_TLS_ALERT.hex(" "), TLS_ALERT, TLS_HANDSHAKE) == ("15 03 01 00 02 02 46", 0x15, 0x16)


@pytest.mark.parametrize("reason", [None, "BAD_LENGTH"])
def test_an_unknown_tls_error_is_described_by_its_reason(reason: str | None) -> None:
    error = ssl.SSLError(1, "broken")
    error.reason = reason
    assert describe_tls_error(error) == f"the TLS handshake failed: {reason or 'broken'}"


def test_a_closed_connection_is_not_a_tls_mismatch() -> None:
    assert is_mismatch(ssl.SSLError())
    assert not any(map(is_mismatch, (ssl.SSLEOFError(), ssl.SSLZeroReturnError(), OSError())))


def test_a_token_or_address_file_is_not_read_without_end() -> None:
    with pytest.raises(SecurityError, match="/dev/zero cannot be read: it is larger than 1 MiB"):
        Security.resolve({}, {"token_file": "/dev/zero"})
    with pytest.raises(OSError, match="larger than 1 MiB"):
        candidates("file:/dev/zero")
