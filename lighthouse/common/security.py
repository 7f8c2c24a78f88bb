"""Authentication settings for all processes of a run: a shared token and TLS certificates.

Each process has one :class:`Security`, read from the environment and, in ``torchft_plus``, the run file's
``[security]``:

- *token*: a shared secret that is never sent (see ``challenge``). If none is given, it is the user's (see ``user_state``).
- *TLS*: mutual. Client and server each present a certificate from the run's CA. Addresses change with every
restart, so the server's certificate must carry the fixed name ``tls_name`` instead of a host name.
"""

from __future__ import annotations

import functools
import hmac
import logging
import os
import re
import ssl
import stat
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from lighthouse.common.deadlines import HANDSHAKE_S
from lighthouse.common.text_files import decode, read_bounded
from lighthouse.common.user_state import NoUserToken, user_token

logger = logging.getLogger(__name__)

TOKEN_VARIABLE = "TORCHFT_PLUS_TOKEN"
INSECURE_VARIABLE = "TORCHFT_LIGHTHOUSE_INSECURE"
VARIABLES = {
    "token_file": "TORCHFT_PLUS_TOKEN_FILE",
    "tls_cert": "TORCHFT_PLUS_TLS_CERT",
    "tls_key": "TORCHFT_PLUS_TLS_KEY",
    "tls_ca": "TORCHFT_PLUS_TLS_CA",
    "tls_name": "TORCHFT_PLUS_TLS_NAME",
}
"""Environment variable of each key of ``[security]``; the variable overrides the key."""
DEFAULT_NAME = "torchft-plus"
HANDSHAKE_DEADLINE_S = HANDSHAKE_S
"""A client that has not completed its handshake by this time is disconnected."""

_TOKEN = re.compile(r"[A-Za-z0-9._~+/=-]{16,512}")
_READ_ONLY_TOKEN = re.compile(r"read-only\.[0-9a-f]{64}")

WRONG_TOKEN = (
    "the token is missing or wrong: give every process of the run the same "
    f"{TOKEN_VARIABLE} or {VARIABLES['token_file']} (security.token_file in the run file). "
    "Without one, only processes of one user that share a home folder have the same token"
)
_SAME_TLS = (
    f"give every process of the run {VARIABLES['tls_cert']}, {VARIABLES['tls_key']} and {VARIABLES['tls_ca']} "
    "(security.tls_cert, tls_key and tls_ca in the run file), or none of them"
)
SPEAKS_TLS = f"the other side requires TLS, but this process has no certificate: {_SAME_TLS}"
NO_TLS_ALERT = bytes([21, 3, 1, 0, 2, 2, 70])
"""A TLS record, fatal `protocol_version`: the answer when only one side speaks TLS."""
TLS_ALERT = 21
TLS_HANDSHAKE = 22
"""The possible first bytes of a TLS connection."""
SPEAKS_NO_TLS = f"this process has a certificate, but the other side does not use TLS: {_SAME_TLS}"


class SecurityError(ValueError):
    """A security setting is missing, invalid or world-readable. The message names the setting and the fix."""


@dataclass(frozen=True, slots=True)
class Tls:
    """Files of a process: its certificate (with intermediates) and key, and the run's authority; PEM."""

    certificate: Path
    key: Path
    authority: Path
    name: str = DEFAULT_NAME
    """Every certificate carries it as a DNS name (subjectAltName)."""


@dataclass(frozen=True, slots=True)
class Security:
    """A process's credentials, which it also requires of its peers. Without a token, a run uses the user's."""

    token: str = field(default="", repr=False)
    tls: Tls | None = None

    @classmethod
    def resolve(
        cls, environment: Mapping[str, str] | None = None, table: Mapping[str, str] | None = None
    ) -> Security:
        """Read the settings from ``environment`` (default: ``os.environ``), falling back to ``table``.

        If neither has a token, it is the one that all processes of this user share.

        Args:
            table: the run file's ``[security]``: keys of ``VARIABLES``; an empty string is the same as no key.

        Raises:
            SecurityError: a file is missing, malformed or world-readable, or only part of TLS is set.
        """
        return with_token(given_security(environment, table))

    def environment(self) -> dict[str, str]:
        """Return the environment variables that pass these settings to a child process."""
        found = {TOKEN_VARIABLE: self.token} if self.token else {}
        if self.tls is not None:
            files = {"tls_cert": self.tls.certificate, "tls_key": self.tls.key, "tls_ca": self.tls.authority}
            found |= {VARIABLES[key]: str(path) for key, path in files.items()}
            found[VARIABLES["tls_name"]] = self.tls.name
        return found

    def read_only(self) -> Security:
        """Return these settings with the read-only token, which allows only reading published weights.

        It is an HMAC of the run's token, so the run's token cannot be computed from it. Settings that have no token,
        or already the read-only one, are returned unchanged.
        """
        if not self.token or _READ_ONLY_TOKEN.fullmatch(self.token):
            return self
        derived = hmac.digest(self.token.encode(), b"weights, read", "sha256")
        return replace(self, token=f"read-only.{derived.hex()}")

    @property
    def guarded(self) -> bool:
        """True if callers must authenticate with a token or TLS."""
        return bool(self.token) or self.tls is not None

    def accepts_bearer(self, header: str) -> bool:
        """True if an ``Authorization`` header holds the token itself, as tools like curl send it. Only under TLS."""
        scheme, _, token = header.partition(" ")
        right = hmac.compare_digest(token.encode(), self.token.encode())
        return right and scheme.lower() == "bearer" and self.tls is not None

    def describe(self) -> str:
        """Describe whether the token and TLS are enabled, for logs."""
        token = "token" if self.token else "no token"
        return f"{token}, {'TLS' if self.tls is not None else 'no TLS'}"


def given_security(
    environment: Mapping[str, str] | None = None, table: Mapping[str, str] | None = None
) -> Security:
    """Like ``Security.resolve``, but the token is empty if none is given."""
    env = os.environ if environment is None else environment
    settings = {key: _setting(key, env, table or {}) for key in VARIABLES}
    token = env.get(TOKEN_VARIABLE, "").strip()
    if token and env.get(VARIABLES["token_file"]):
        raise SecurityError(f"{TOKEN_VARIABLE} and {VARIABLES['token_file']} are both set: set one of them")
    where = TOKEN_VARIABLE
    if not token and settings["token_file"][1]:
        where, path = settings["token_file"]
        token = _read_secret(Path(path), where).strip()
        if not token:
            raise SecurityError(f"{where}: {path} is empty: write the token into it (openssl rand -hex 32)")
    if token and not _TOKEN.fullmatch(token):
        raise SecurityError(
            f"{where} is not a valid token: use 16 to 512 letters, digits or ._~+/=- (openssl rand -hex 32)"
        )
    return Security(token, _resolve_tls(settings))


def with_token(security: Security | None) -> Security:
    """Return ``security``, by default the environment's, with the user's token if it has none. Raises SecurityError."""
    security = given_security() if security is None else security
    if security.token:
        return security
    try:
        path, token = user_token()
    except NoUserToken as error:
        raise SecurityError(
            f"{error}, or give every process of the run the same {TOKEN_VARIABLE} (openssl rand -hex 32)"
        ) from error
    if not _TOKEN.fullmatch(token):
        raise SecurityError(f"{path} holds no valid token: remove it, so that a new one is made")
    return replace(security, token=token)


def without_security(environment: Mapping[str, str]) -> dict[str, str]:
    """``environment`` without any variable that a ``Security`` is read from, or that turns a Lighthouse's token off."""
    names = {TOKEN_VARIABLE, INSECURE_VARIABLE, *VARIABLES.values()}
    return {name: value for name, value in environment.items() if name not in names}


@functools.lru_cache
def server_context(tls: Tls) -> ssl.SSLContext:
    """Return a server context that requires a client certificate from the run's CA, and TLS 1.2 or newer."""
    return fill_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), tls)


@functools.lru_cache
def client_context(tls: Tls) -> ssl.SSLContext:
    """Return a client context for TLS 1.2 or newer. Pass ``tls.name`` as ``server_hostname``."""
    return fill_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), tls)


def fill_context(context: ssl.SSLContext, tls: Tls) -> ssl.SSLContext:
    """Load the certificate, key and CA into ``context``, and require a certificate from the peer."""
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(tls.authority)
    context.load_cert_chain(tls.certificate, tls.key, password=lambda: "")  # Never prompt for a password.
    return context


def is_mismatch(error: BaseException | None) -> bool:
    """Return True if retrying cannot help. A peer that died during the handshake is not a mismatch."""
    return isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError)


def describe_tls_error(error: ssl.SSLError) -> str:
    """Return an error message for a failed handshake."""
    reason = str(error.reason).upper()
    if isinstance(error, ssl.SSLCertVerificationError):
        return (
            f"the certificate of the other side is not accepted ({error.verify_message}): it must come from the authority in "
            f"{VARIABLES['tls_ca']} and carry the name of {VARIABLES['tls_name']} (default: {DEFAULT_NAME})"
        )
    if reason in (
        "WRONG_VERSION_NUMBER",
        "TLSV1_ALERT_PROTOCOL_VERSION",
        "HTTP_REQUEST",
        "HTTPS_PROXY_REQUEST",
    ):
        return SPEAKS_NO_TLS
    if "ALERT" in reason or "CERTIFICATE" in reason:
        words = reason.lower().replace("_", " ")
        return (
            f"a certificate is missing or not accepted ({words}): the one in {VARIABLES['tls_cert']} must come "
            f"from the authority that the other side has in {VARIABLES['tls_ca']}"
        )
    return f"the TLS handshake failed: {error.reason or error}"


def _setting(key: str, environment: Mapping[str, str], table: Mapping[str, str]) -> tuple[str, str]:
    """Return the setting's name for error messages, and its value."""
    variable = VARIABLES[key]
    value = environment.get(variable, "")
    if value and table.get(key) and Path(value).absolute() != Path(table[key]).absolute():
        logger.warning(
            "%s=%s in the environment overrides security.%s = %r", variable, value, key, table[key]
        )
    return (variable, value) if value else (f"security.{key}", table.get(key, ""))


def _resolve_tls(settings: Mapping[str, tuple[str, str]]) -> Tls | None:
    names = ("tls_cert", "tls_key", "tls_ca")
    missing = [settings[name][0] for name in names if not settings[name][1]]
    if len(missing) == len(names):
        return None
    if missing:
        raise SecurityError(
            f"{missing[0]} is missing: TLS needs all of tls_cert, tls_key and tls_ca "
            f"({VARIABLES['tls_cert']}, {VARIABLES['tls_key']}, {VARIABLES['tls_ca']})"
        )
    files = {name: Path(os.path.expanduser(settings[name][1])).absolute() for name in names}
    tls = Tls(*files.values(), name=settings["tls_name"][1] or DEFAULT_NAME)
    for name, path in files.items():
        _read(path, settings[name][0])
    _refuse_open_file(tls.key, settings["tls_key"][0])
    for where, make in (("as a server", server_context), ("as a client", client_context)):
        try:
            make(tls)
        except OSError as error:
            reason = getattr(error, "reason", error)
            raise SecurityError(
                f"{settings['tls_cert'][0]}, {settings['tls_key'][0]} and {settings['tls_ca'][0]} do not work {where} "
                f"({reason}): they must be PEM files, and the key must match the certificate and have no password"
            ) from error
    return tls


def _read(path: Path, name: str) -> str:
    try:
        return decode(read_bounded(path))
    except OSError as error:
        raise SecurityError(f"{name}: {path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        raise SecurityError(f"{name}: {path} is not a text file") from None


def _read_secret(path: Path, name: str) -> str:
    path = Path(os.path.expanduser(path))
    text = _read(path, name)
    _refuse_open_file(path, name)
    return text


def _refuse_open_file(path: Path, name: str) -> None:
    if path.stat().st_mode & (stat.S_IROTH | stat.S_IWOTH):
        raise SecurityError(
            f"{name}: {path} can be read or written by every user of this machine: chmod 600 it"
        )
