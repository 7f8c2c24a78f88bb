"""The operator's commands for a running Lighthouse: status, dashboard, stacks, drain, scale, mark-dead, save and stop."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from google.protobuf.json_format import MessageToDict

from lighthouse.calls import (
    LighthouseUnreachable,
    ask_for_save,
    fetch_stacks,
    fetch_status,
    give_order,
    report_exit,
    scale,
)
from lighthouse.common import strict_paths
from lighthouse.common.addresses import IN_FILE, candidates, is_address, join_address, parse_address
from lighthouse.common.command_line import (
    FAILED,
    GOOD,
    STATUSES,
    Parser,
    UsageError,
    complain,
    identifier,
    seconds,
    whole,
)
from lighthouse.common.messages import Process
from lighthouse.common.security import TOKEN_VARIABLE, VARIABLES, Security
from lighthouse.common.timeouts import DEFAULT_BUSY_TIMEOUT_MS
from lighthouse.page.access import page_token
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import DEFAULT_PORT
from lighthouse.server.scale_orders import MOST_REPLICAS
from lighthouse.server.status import describe

ADDRESS_VARIABLE = "TORCHFT_LIGHTHOUSE"
JOB_VARIABLE = "TORCHFT_PLUS_JOB_ID"
ADDRESS_FILE = "lighthouse.address"
JOB_FILE = "lighthouse.job"
TOKEN_FILE = "token"
"""The names of the files that a launcher writes into the run folder."""
_SAVE_POLL_S = 0.5
_LIGHTHOUSE_BACK_S = 120.0
"""The wait for a Lighthouse that has stopped answering, in ``save``."""
SECURITY = """\
Token and TLS settings come from the environment, as for trainers and launchers: TORCHFT_PLUS_TOKEN or
TORCHFT_PLUS_TOKEN_FILE; TORCHFT_PLUS_TLS_CERT, _KEY and _CA. A run folder's token is used automatically.
Without any, it is the one that your processes share in $XDG_STATE_HOME (~/.local/state)."""


@dataclass(frozen=True, slots=True)
class Command:
    """A subcommand: its one-line help, its parser and its implementation."""

    summary: str
    parser: Callable[[], Parser]
    run: Callable[[argparse.Namespace], int]


def locate(where: str) -> tuple[str, Security]:
    """Return the Lighthouse's address and credentials for an address or run folder. Defaults to the environment."""
    where = where or os.environ.get(ADDRESS_VARIABLE) or f"localhost:{DEFAULT_PORT}"
    folder = Path(where)
    if not strict_paths.is_dir(folder):
        if ":" not in where:
            raise UsageError(f"{where!r} is neither a run folder nor an address: give a folder, or host:port")
        return where, Security.resolve()
    if not strict_paths.exists(folder / ADDRESS_FILE):
        raise UsageError(
            f"the run in {folder} has no Lighthouse any more: torchft-plus report {folder} shows what happened"
        )
    has_own = strict_paths.exists(folder / TOKEN_FILE)
    environment = {k: v for k, v in os.environ.items() if not (has_own and k == TOKEN_VARIABLE)}
    environment |= {VARIABLES["token_file"]: str(folder / TOKEN_FILE)} if has_own else {}
    return f"{IN_FILE}{folder / ADDRESS_FILE}", Security.resolve(environment)


def add_place(parser: Parser, positional: bool = True) -> None:
    """Add the arguments that select a Lighthouse (``where``, for ``locate``) and a job (``job_id``)."""
    text = f"a run folder, or host:port of the Lighthouse (default: ${ADDRESS_VARIABLE}, or localhost:{DEFAULT_PORT})"
    if positional:
        parser.add_argument(
            "where", nargs="?", default=argparse.SUPPRESS, metavar="FOLDER|ADDRESS", help=text
        )
    parser.add_argument(
        "--address",
        dest="where",
        default="",
        metavar="FOLDER|ADDRESS",
        help="same as the positional argument" if positional else text,
    )
    parser.add_argument(
        "--job-id",
        type=identifier,
        default="",
        help=f"needed if the Lighthouse has several jobs (default: ${JOB_VARIABLE})",
    )


class PlaceParser(Parser):
    """The parser of a command with ``add_place``. A run folder has its own job, so ``JOB_VARIABLE`` does not apply to one."""

    def read(self, words: Sequence[str]) -> argparse.Namespace:
        options = super().read(words)
        if options.job_id:
            return options
        if not os.path.isdir(options.where):
            options.job_id = os.environ.get(JOB_VARIABLE, "")
        elif strict_paths.exists(file := Path(options.where, JOB_FILE)):
            options.job_id = file.read_text(encoding="utf-8").strip()
        return options


def _parser(command: str, description: str) -> Parser:
    parser = PlaceParser(command, description, f"{SECURITY}\n\n{STATUSES}")
    add_place(parser)
    return parser


class _ParserWithOperands(PlaceParser):
    """For a command with further arguments. The folder or address may precede or follow them, and is known by its form."""

    def __init__(self, command: str, description: str, operands: str) -> None:
        usage = f"%(prog)s [FOLDER|ADDRESS] {operands} [options]"
        super().__init__(command, description, f"{SECURITY}\n\n{STATUSES}", usage=usage)
        add_place(self, positional=False)

    def read(self, words: Sequence[str]) -> argparse.Namespace:
        if not any(word.partition("=")[0] == "--address" for word in words):
            for index, (before, word) in enumerate(pairwise(["", *words])):
                if before not in ("--job-id", "--job_id") and _is_place(word):
                    return super().read([*words[:index], f"--address={word}", *words[index + 1 :]])
        return super().read(words)


def _is_place(word: str) -> bool:
    """Return whether ``word`` is an address or a path. A bare name must be a run folder, since groups have folders too."""
    if not word or word.startswith("-"):
        return False
    if is_address(word) or "/" in word or "," in word:
        return True
    return any(strict_paths.exists(Path(word, name)) for name in (ADDRESS_FILE, "events"))


def _status_parser() -> Parser:
    parser = _parser("status", "Show the quorum, each process, and what the Lighthouse is waiting for.")
    parser.add_argument(
        "--decisions",
        action="store_true",
        help="also print the Lighthouse's recent decisions",
    )
    parser.add_argument(
        "--json", action="store_true", help="print the StatusReply message as one line of JSON"
    )
    parser.add_argument(
        "--watch",
        type=seconds,
        nargs="?",
        const=2.0,
        metavar="SECONDS",
        help="repeat at this interval (default: 2)",
    )
    return parser


def _status(options: argparse.Namespace) -> int:
    address, security = locate(options.where)
    while True:
        reply = fetch_status(address, options.job_id, security=security, wait=False)
        if options.json:
            plain = MessageToDict(
                reply, preserving_proto_field_name=True, always_print_fields_with_no_presence=True
            )
            print(json.dumps(plain), flush=True)
        else:
            decisions = [line for job in reply.jobs for line in job.story] if options.decisions else []
            print("\n".join([describe(reply), *decisions]), flush=True)
        if not options.watch:
            return GOOD
        time.sleep(options.watch)


def _dashboard_parser() -> Parser:
    parser = _parser(
        "dashboard", "Print the link to the dashboard. Its token gives access to the dashboard only."
    )
    parser.add_argument(
        "--write",
        action="store_true",
        help="include the right to drain a group, mark it dead, and scale or stop the run",
    )
    parser.add_argument("--token", action="store_true", help="print only the token, for Prometheus")
    return parser


def _dashboard(options: argparse.Namespace) -> int:
    address, security = locate(options.where)
    token = page_token(security, write=options.write)
    if options.token:
        print(token)
        return GOOD
    if not (port := fetch_status(address, options.job_id, security=security, wait=False).http_port):
        raise UsageError(
            "this Lighthouse serves no dashboard: check its log, or start it with another --http-bind"
        )
    place = join_address(parse_address(candidates(address)[0])[0], port)
    print(f"http{'s' * bool(security.tls)}://{place}/#token={token}")
    return GOOD


def _stacks(options: argparse.Namespace) -> int:
    address, security = locate(options.where)
    print(fetch_stacks(address, options.job_id, security=security))
    return GOOD


def _with_confirmation(parser: Parser) -> Parser:
    parser.add_argument("--yes", "-y", action="store_true", help="skip the confirmation prompt")
    return parser


def _group_parser(command: str, description: str, operands: str = "replica_id") -> Parser:
    parser = _with_confirmation(_ParserWithOperands(command, description, operands))
    parser.add_argument("replica_id", type=identifier, help="the group, such as replica_1")
    return parser


def _mark_dead_parser() -> Parser:
    parser = _group_parser("mark-dead", _MARK_DEAD, "replica_id [incarnation]")
    parser.add_argument("incarnation", nargs="?", default="", help="default: the one in the last quorum")
    return parser


def _scale_parser() -> Parser:
    parser = _with_confirmation(_ParserWithOperands("scale", _SCALE, "N"))
    parser.add_argument("replicas", type=whole, metavar="N", help="the new number of groups")
    return parser


def _scale(options: argparse.Namespace) -> int:
    if not 1 <= options.replicas <= MOST_REPLICAS:
        raise UsageError(
            f"N is {options.replicas}, expected 1 to launch.max_replicas; use stop to end the run"
        )
    address, security = locate(options.where)
    _confirm(options, f"Change the number of groups to {options.replicas}?")
    print(scale(address, options.job_id, options.replicas, security=security))
    return GOOD


def _confirm(options: argparse.Namespace, question: str) -> None:
    if (
        not options.yes
        and sys.stdin.isatty()
        and input(f"{question} [y/N] ").strip().lower() not in ("y", "yes")
    ):
        raise UsageError("nothing was done")


def _order(options: argparse.Namespace, order: str, question: str) -> int:
    address, security = locate(options.where)
    _confirm(options, question)
    print(give_order(address, options.job_id, order, getattr(options, "replica_id", ""), security=security))
    return GOOD


def _save_parser() -> Parser:
    parser = _parser("save", _SAVE)
    parser.add_argument(
        "--timeout-s",
        type=seconds,
        default=2 * DEFAULT_BUSY_TIMEOUT_MS / 1000,
        help="give up after this long without progress, or in one write (default: %(default)g)",
    )
    return parser


def _save(options: argparse.Namespace) -> int:
    address, security = locate(options.where)
    order = uuid.uuid4().hex
    reply = ask_for_save(address, options.job_id, order, security=security)
    shown = ""
    changed_s = time.monotonic()
    answered_s = changed_s
    while reply.is_open:
        if reply.sentence != shown:
            shown = reply.sentence
            print(shown, file=sys.stderr, flush=True)
        if time.monotonic() - changed_s > options.timeout_s:
            text = f"no progress for {options.timeout_s:g} s ({shown}). The run may still save later"
            return complain(TimeoutError(text), FAILED)
        time.sleep(_SAVE_POLL_S)
        before = reply
        try:
            reply = ask_for_save(address, options.job_id, order, security=security)
            answered_s = time.monotonic()
        except (LighthouseUnreachable, ValueError) as error:  # A new Lighthouse knows no groups at first.
            if address.startswith(IN_FILE) and not strict_paths.exists(Path(options.where, ADDRESS_FILE)):
                text = f"the run has ended: torchft-plus report {options.where} names its last checkpoint"
                raise ConnectionError(text) from error
            if time.monotonic() - answered_s > _LIGHTHOUSE_BACK_S:
                raise ConnectionError(f"it is not known whether the run has saved: {error}") from error
        if reply != before:
            changed_s = time.monotonic()
    if reply.has_failed:
        return complain(OSError(reply.sentence), FAILED)
    print(reply.sentence)
    return GOOD


def _mark_dead(options: argparse.Namespace) -> int:
    address, security = locate(options.where)
    jobs = fetch_status(address, options.job_id, security=security, wait=False).jobs
    job_id = options.job_id
    if not job_id and len(jobs) != 1:
        raise UsageError(f"the Lighthouse has {len(jobs)} open jobs: select one with --job-id")
    name = options.replica_id
    _confirm(
        options, f"Is {name} certainly dead? A group that is only partitioned could keep training on its own."
    )
    process = Process(name, options.incarnation)
    peers = [peer for job in jobs if job.job_id == (job_id or job.job_id) for peer in job.peers]
    if any(_is_alive(peer, process) for peer in peers):
        print(f"warning: {name} is connected to the Lighthouse, so it is probably alive", file=sys.stderr)
    known = report_exit(address, job_id or jobs[0].job_id, process, security=security, wait=False)
    print("marked as dead" if known else "no such process is known; marked as dead in case it connects")
    return GOOD


def _is_alive(peer: pb.PeerStatus, process: Process) -> bool:
    is_meant = peer.process.replica_id == process.replica_id and process.incarnation in (
        "",
        peer.process.incarnation,
    )
    return is_meant and peer.connected and peer.state != "lost"


_STACKS = "Print the Python stacks of all ranks. Equal stacks are grouped, and the odd one out comes first."
_DRAIN = (
    "Take a group off its hosts. If the launcher has spares, it leaves once a successor there has caught up."
)
_SCALE = "Make the launcher start or remove groups until N are running, up to launch.max_replicas. Training continues."
_SAVE = "Save a checkpoint after the next step or sync, and keep training. Wait for it, and print its step and place."
_STOP = "Stop all groups after their current step. TorchTitan first writes a checkpoint, if checkpoints are enabled."
_MARK_DEAD = "Confirm that a group's process is dead, so that the Lighthouse stops waiting for its state."
COMMANDS = {
    "status": Command("show the quorum, and what the Lighthouse is waiting for", _status_parser, _status),
    "dashboard": Command("print the link to a run's dashboard", _dashboard_parser, _dashboard),
    "stacks": Command("show where each rank is in its code", lambda: _parser("stacks", _STACKS), _stacks),
    "drain": Command(
        "take a group off its hosts",
        lambda: _group_parser("drain", _DRAIN),
        lambda options: _order(options, "drain", f"Drain {options.replica_id}?"),
    ),
    "scale": Command("change the number of groups of a running job", _scale_parser, _scale),
    "mark-dead": Command("confirm that a lost group is dead", _mark_dead_parser, _mark_dead),
    "save": Command("save a checkpoint without a stop", _save_parser, _save),
    "stop": Command(
        "stop a run at a checkpoint",
        lambda: _with_confirmation(_parser("stop", _STOP)),
        lambda options: _order(options, "stop", "Stop the run? Without checkpoints its state is lost."),
    ),
}
