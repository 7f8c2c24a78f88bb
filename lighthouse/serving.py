"""The command that runs a standalone Lighthouse: its flags, its store and its dashboard."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import signal
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

from lighthouse import manual
from lighthouse.common.addresses import is_wildcard, join_address, parse_address
from lighthouse.common.command_line import (
    FAILED,
    STATUSES,
    Parser,
    UsageError,
    complain,
    whole,
)
from lighthouse.common.deadlines import IDLE_LEASE_TERM_S, LEASE_TERM_S
from lighthouse.common.event_schema import StoreState
from lighthouse.common.events import EventLog
from lighthouse.common.queued_logging import say, vital_thread
from lighthouse.common.security import INSECURE_VARIABLE, Security
from lighthouse.common.timeouts import DEFAULT_TIMEOUT_MS, Timeouts
from lighthouse.common.unauthenticated import raise_descriptor_limit
from lighthouse.core.interface import CoreConfig
from lighthouse.page.listener import DashboardListener
from lighthouse.rpc import DEFAULT_PORT
from lighthouse.server.daemon import DEFAULT_TICK_MS, BindError, LighthouseDaemon
from lighthouse.server.election import Offer
from lighthouse.server.guard import lighthouse_security
from lighthouse.server.kv_store import SCHEMES, open_kv_store
from lighthouse.server.optional_store import OptionalStore
from lighthouse.server.relay import Relay
from lighthouse.server.shared_storage import SharedStorage
from lighthouse.server.storage import (
    MemoryStorage,
    SqliteStorage,
    Storage,
    Superseded,
    default_path,
)
from lighthouse.tools import SECURITY

logger = logging.getLogger(__name__)

PREFIX = "TORCHFT_LIGHTHOUSE_"
MEMORY = "memory"
OFF = "off"
_NUMBERS: list[tuple[str, int | None, str]] = [
    ("min_replicas", 1, "minimum number of replica groups in a quorum"),
    ("expected_replicas", None, "form the first quorum as soon as this many groups are ready"),
    ("join_timeout_ms", 60_000, "how long a new quorum waits for connected groups that are not ready"),
    ("restart_timeout_ms", 60_000, "how long to wait for all groups to restart after all have failed"),
    ("timeout_ms", DEFAULT_TIMEOUT_MS, "how long a group may stall the others before it is evicted"),
    (
        "heartbeat_timeout_ms",
        None,
        "time without a heartbeat after which a group is evicted (default: timeout_ms / 12)",
    ),
    ("quorum_tick_ms", DEFAULT_TICK_MS, "maximum interval between timeout checks"),
    ("outage_limit_ms", 3_600_000, "how long members keep training without a Lighthouse"),
]


_DESCRIPTION = """\
Run a Lighthouse, which decides which replica groups train together, and serves the dashboard and metrics.
Managers of torchft 0.2 and 0.3 can use it too, as a job of their own (`torchft`), if you pass --insecure.
Subcommands for a running Lighthouse: status, dashboard, stacks, drain, scale, mark-dead, save and stop."""


def make_parser() -> Parser:
    variables = f"Every flag has an environment variable: {PREFIX}MIN_REPLICAS, {PREFIX}BIND, ..."
    parser = Parser(
        "lighthouse", _DESCRIPTION, f"{variables}\n{SECURITY}\n{manual.how_to_read()}\n\n{STATUSES}"
    )
    bind = f"[::]:{DEFAULT_PORT}"
    _add(
        parser,
        "bind",
        bind,
        f"host:port to listen on, IPv4 and IPv6; port 0 picks a free port (default: {bind})",
    )
    _add(
        parser,
        "http_bind",
        "",
        f"host:port of the dashboard and /metrics, or `{OFF}` (default: the next port)",
    )
    for name, default, text in _NUMBERS:
        _add(
            parser, name, default, text if default is None else f"{text} (default: {default})", is_number=True
        )
    _add(
        parser,
        "store",
        None,
        f"SQLite file for the last quorum, or `{MEMORY}` (default: a file per port in $XDG_STATE_HOME)."
        " If several Lighthouses share"
        " etcd://HOST:PORT,.../NAME or kubernetes://NAME, one serves and the others stand by",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        default=os.environ.get(INSECURE_VARIABLE) == "1",
        help="require no token, as torchft's managers need: anyone who can reach the port can take over the run",
    )
    # For the launcher, which knows that no other Lighthouse serves its run, and that restarts this one without the store.
    parser.add_argument("--optional-store", action="store_true", help=argparse.SUPPRESS)
    _add(parser, "log_level", "INFO", "DEBUG, INFO, WARNING or ERROR (default: INFO)")
    return parser


def _add(parser: Parser, name: str, default: str | int | None, text: str, is_number: bool = False) -> None:
    # argparse applies `type` to defaults that are strings, so a bad variable gets the same error.
    value = os.environ.get(PREFIX + name.upper(), default)
    parser.add_argument(
        f"--{name.replace('_', '-')}", default=value, type=whole if is_number else str, help=text
    )


def serve(options: argparse.Namespace) -> int:
    level = str(options.log_level).upper()
    if level not in ("DEBUG", "INFO", "WARNING", "ERROR"):
        raise UsageError(f"log_level is {options.log_level!r}: give DEBUG, INFO, WARNING or ERROR")
    if options.quorum_tick_ms < 1:
        raise UsageError("quorum_tick_ms is 0: give 1 or more")
    timeouts = Timeouts(options.timeout_ms, options.outage_limit_ms, options.heartbeat_timeout_ms)
    config = CoreConfig(
        min_replicas=options.min_replicas,
        expected_replicas=options.expected_replicas,
        join_timeout_ms=options.join_timeout_ms,
        restart_timeout_ms=options.restart_timeout_ms,
        timeouts=timeouts,
    )
    if _has_lease_store(options):
        # A Service may have sent a member's last attempt to the old pod, where it hangs for the heartbeat timeout.
        config = replace(config, restart_grace_ms=config.restart_grace_ms + timeouts.heartbeat_timeout_ms)
    parse_address(options.bind)
    if options.http_bind not in ("", OFF):
        parse_address(options.http_bind)
    security = lighthouse_security(None, options.insecure)
    logging.basicConfig(level=level, format="%(asctime)s %(levelname)s lighthouse: %(message)s")
    for name in sorted(name for name in os.environ if name.startswith(PREFIX)):
        logger.warning("using %s=%s from the environment, unless a flag overrides it", name, os.environ[name])
    raise_descriptor_limit()
    events = EventLog.from_environment("lighthouse", "lighthouse")
    storage = _open_store(options, security, events)
    try:
        with vital_thread():
            asyncio.run(_run(config, storage, events, options, security))
    except BindError as error:
        return complain(error, FAILED)
    finally:
        storage.close()
        events.close()
    return 0


def _has_lease_store(options: argparse.Namespace) -> bool:
    return str(options.store).startswith("kubernetes://")


def _open_store(options: argparse.Namespace, security: Security, events: EventLog) -> Storage:
    store: str | None = options.store
    port = parse_address(options.bind)[1]
    if store == MEMORY or (store is None and port == 0):
        return MemoryStorage()
    if store is not None and store.startswith(SCHEMES):
        shared = SharedStorage(open_kv_store(store), store)
        # Claims in etcd name no address, so there a standby does not listen.
        with contextlib.closing(Relay(options.bind, _http_bind(options), security)) as relay:
            shared.await_turn(relay.follow)
        return shared
    path = Path(store) if store is not None else default_path(port)
    logger.info("the store is %s", path)
    if options.optional_store:
        return OptionalStore(path, partial(_report_dropped_store, events))
    return SqliteStorage(path)


def _report_dropped_store(events: EventLog, reason: str) -> None:
    logger.warning("continuing without the store: %s", reason)
    events.emit("store", state=StoreState.DROPPED, reason=reason)


async def _run(
    config: CoreConfig, storage: Storage, events: EventLog, options: argparse.Namespace, security: Security
) -> None:
    daemon = LighthouseDaemon(config, storage, events, options.quorum_tick_ms, security, options.insecure)
    # Standbys connect over the cluster's network. In an IPv6 cluster, the default route of IPv4 is not on it.
    neighbor = os.environ["KUBERNETES_SERVICE_HOST"] if _has_lease_store(options) else ""
    server = await daemon.start(options.bind, neighbor=neighbor)
    listener = _open_dashboard(daemon, options, security)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, daemon.stop)
    if isinstance(storage, SharedStorage):
        taken = "the Lighthouse {} has taken over: this one stops"
        storage.hold(
            lambda name: loop.call_soon_threadsafe(daemon.stop, Superseded(taken.format(name))),
            lambda: _offer_of(daemon, _http_bind(options)),
        )
    say(f"listening on http://{daemon.address}", sys.stdout)
    try:
        await daemon.serve(server)
    finally:
        if listener is not None:
            await listener.close()


def _offer_of(daemon: LighthouseDaemon, http_bind: str) -> Offer:
    host = parse_address(daemon.address)[0]
    has_dashboard_there = bool(http_bind) and (is_wildcard(http_bind) or parse_address(http_bind)[0] == host)
    term_s = IDLE_LEASE_TERM_S if daemon.is_idle else LEASE_TERM_S
    return Offer(daemon.address, daemon.http_port if has_dashboard_there else 0, term_s)


def _http_bind(options: argparse.Namespace) -> str:
    """Return the dashboard's address, or an empty string if it is switched off."""
    if options.http_bind == OFF:
        return ""
    host, port = parse_address(options.bind)
    return options.http_bind or join_address(host, port and (port + 1) % 65_536)


def _open_dashboard(
    daemon: LighthouseDaemon, options: argparse.Namespace, security: Security
) -> DashboardListener | None:
    """Start the dashboard. If its port is taken, warn and continue, so that a restart of the Lighthouse cannot fail."""
    if not (bind := _http_bind(options)):
        return None
    try:
        listener = DashboardListener(
            bind, daemon, replace(security, token="") if options.insecure else security
        )
    except OSError as error:
        logger.warning("cannot serve the dashboard at %s (%s): pass another --http-bind", bind, error)
        return None
    daemon.http_port = listener.port
    return listener
