"""The hosts of a cluster. A backend starts their agents, which then connect to the launcher."""

from __future__ import annotations

import contextlib
import logging
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from lighthouse.common.addresses import IN_FILE, is_name, join_address, parse_address, publish, route_to
from lighthouse.common.security import Security
from lighthouse.history.clocks import ClockOffset
from lighthouse.history.event import Event, line_of, parse_event, source_of
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch import deadlines, launch_record
from torchft_plus.core.launch.backends.base import AgentCommand, Backend
from torchft_plus.core.launch.background_io import BackgroundPoller
from torchft_plus.core.launch.cluster.agent_server import AgentServer, Stream
from torchft_plus.core.launch.cluster.fleet import Arrival, Runs, Updates
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.host import run_settings
from torchft_plus.core.launch.host.main import (
    BEING_DELETED,
    OTHER_LAUNCH,
    OTHER_RUN_FILE,
    REPLACED,
    REPORT_EVERY_S,
)
from torchft_plus.core.launch.host.ports import PortPicker
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus, Protection
from torchft_plus.core.process import succession
from torchft_plus.pb import host_pb2 as pb

logger = logging.getLogger(__name__)

ADDRESS_FILE = "launcher.address"
_OWNER_FILE = "launcher.id"
"""Distinguishes launchers that share an address, for example behind a Kubernetes Service."""
_OWNER_POLL_S = 1.0
OWN_LOGS = ("launcher", "lighthouse")
_FIRST_BACKOFF_S = 1.0
_LONGEST_BACKOFF_S = 60.0


class Superseded(RuntimeError):
    """Another launcher has taken the run over."""


@dataclass(slots=True)
class _Receipt:
    """How many of an agent's lines are on the disk. The agent keeps the others, in case this launcher dies."""

    lines: int = 0

    def advance(self, lines: int) -> None:
        self.lines = lines


@dataclass(slots=True)
class _Agent:
    """The launcher's view of one host's agent."""

    heard_s: float
    start_at_s: float
    """When the backend should start the agent, unless it has connected by then."""
    is_added: bool = False
    """Whether this launcher has added the host, so that no earlier one has had an agent there."""
    delay_s: float = _FIRST_BACKOFF_S
    stream: Stream | None = None
    hello: pb.HostHello | None = None
    replaced_sessions: set[str] = field(default_factory=set[str])
    certain: bool = True
    """Whether all earlier agents of this host since the last ``Arrival`` are known to be dead."""
    has_arrived: bool = False
    """Whether the session of ``hello`` has had an ``Arrival``."""
    lines_taken: int = 0
    receipt: _Receipt = field(default_factory=_Receipt)
    answered_s: float = 0.0
    clock: ClockOffset = field(default_factory=ClockOffset)
    status: HostStatus | None = None
    """The scheduler's last word on the host."""
    own_status: HostStatus | None = None
    """The first word on the instance of the agent of ``hello``.

    Unless that agent names its instance, this is the first word that the host runs, since the agent connected.
    """
    adopted_instance: str | None = None
    """The instance that ran when this launcher took the run over. Its node may have died with the last launcher."""

    @property
    def instance(self) -> str | None:
        """The instance on which the agent of ``hello`` runs, if that is known."""
        if self.hello is not None and self.hello.instance:
            return self.hello.instance
        return None if self.own_status is None else self.own_status.instance

    def note_instance(self) -> None:
        """Call while the agent is connected. It may have been faster than the scheduler's report."""
        if self.own_status is not None or self.status is None:
            return
        if self.instance is None:
            is_own = self.status.phase is HostPhase.RUNNING
        else:
            is_own = self.status.has_node and self.status.instance == self.instance
        if is_own:
            self.own_status = self.status


class RemoteFleet:
    """A ``Fleet`` of remote hosts. Their events are copied into the launcher's ``events`` folder, converted to its clock.

    Args:
        run: the checked run file.
        folder: the run folder.
        environment: the launcher's environment.
        security: the credentials that agents must present.
        backend: starts the agents.
        follower: receives the events of the launcher and its Lighthouse, and writes the copies.
        earlier_hosts: the hosts that an earlier launcher of this run used.

    Raises:
        ConfigError: ``launch.bind`` cannot be listened on, or there are too few hosts.
    """

    def __init__(
        self,
        run: RunFile,
        folder: Path,
        environment: Mapping[str, str],
        security: Security,
        backend: Backend,
        follower: EventFollower,
        earlier_hosts: Sequence[str] = (),
    ) -> None:
        self.hosts = tuple(dict.fromkeys([*earlier_hosts, *backend.hosts]))
        self.offer = backend.offer
        self._requestable = {host for allocation in self.offer.allocations for host in allocation}
        wanted = run.launch.host_count + len(run.worker_layout.host_names)
        if len(self.hosts) < wanted and not (earlier_hosts and self._requestable):
            raise ConfigError(
                f"there are {len(self.hosts)} hosts, but the workers' hosts + launch.replicas x hosts_per_replica +"
                f" spare_hosts is {wanted}: request more hosts, or lower these keys."
            )
        self._backend = backend
        self._folder = folder
        self._silence_s = max(4 * REPORT_EVERY_S, run.fault_tolerance.timeouts.heartbeat_timeout_ms / 1000)
        self._server = AgentServer(_bind(run, folder), security)
        self.own_host = _own_host(run, backend)
        self._address = join_address(self.own_host, self._server.port)
        self._command = AgentCommand(
            run, folder, self._address, f"{IN_FILE}{folder / ADDRESS_FILE}", environment
        )
        self._follower = follower
        self._agents: dict[str, _Agent] = {}
        self._host_of: dict[Stream, str] = {}
        self._state = pb.LauncherState(settings=run_settings.to_send(run))
        traits = run.launch.cluster.traits
        if traits.announces_run_folder:
            self._state.run_folder = str(folder)
        self._adopts = bool(earlier_hosts)
        self._agents_overlap = traits.restarts_agents
        """A Job starts the next pod while an evicted one still uses its grace period to save."""
        self._run_file = _required_digest(run, folder, self._adopts)
        self._id = uuid.uuid4().hex
        self._successors = BackgroundPoller("run owner", self._read_successor, _OWNER_POLL_S)
        self._leave_by_s: float | None = None

    @property
    def descriptors(self) -> list[int]:
        return [self._server.descriptor]

    def open(self, now_s: float) -> None:
        publish(self._folder / ADDRESS_FILE, self._address)
        publish(self._folder / _OWNER_FILE, self._id)
        # The agents of an earlier launcher reconnect by themselves.
        start_at_s = now_s + self._adopts * 2 * self._silence_s
        self._agents = {host: _Agent(now_s, start_at_s) for host in self.hosts}

    def address_of(self, host: str) -> str:
        hello = self._agents[host].hello
        return "" if hello is None else hello.address

    def slot_of(self, host: str) -> int:
        return 0

    def send(self, host: str, order: pb.HostOrder) -> None:
        agent = self._agents.get(host)
        if agent is not None and agent.stream is not None:
            agent.stream.send(order)

    def poll(self, now_s: float, lighthouse: str, calm: bool, runs: Runs) -> Updates:
        """Raises Superseded."""
        updates = Updates(self._follower.read())
        if not lighthouse:  # No agent is answered yet, so none is to blame for this time.
            for agent in self._agents.values():
                agent.heard_s = now_s
            return updates
        self._state.lighthouse = lighthouse
        self._state.calm = calm
        if self._leave_by_s is None and (address := self._successors.poll(now_s)) is not None:
            raise Superseded(f"The launcher at {address} has taken this run over.")
        received = self._server.take()
        for host in (report.hello.host for _, report in received if report and report.HasField("hello")):
            self._backend.admit(host)
        self._take_statuses(now_s)
        for stream, report in received:
            self._take(stream, report, now_s, updates, runs)
        if self._leave_by_s is None:
            self._keep_agents(now_s, updates)
        updates.events.sort(key=lambda event: event.time)
        return updates

    def silences(self, now_s: float) -> Mapping[str, float]:
        return {
            host: now_s - agent.heard_s
            for host, agent in self._agents.items()
            if self.has_disconnected(host) or now_s - agent.heard_s > self._silence_s
        }

    def has_disconnected(self, host: str) -> bool:
        agent = self._agents[host]
        return agent.stream is None and agent.hello is not None

    def drop_if_silent(self, host: str, now_s: float) -> None:
        agent = self._agents.get(host)
        if agent is not None and agent.stream is not None and now_s - agent.heard_s > self._silence_s:
            agent.stream.end()

    def observe(self) -> Mapping[str, HostStatus]:
        return self._backend.observe()

    def node_of(self, host: str) -> str:
        agent = self._agents[host]
        # If the agent's instance has no status, the host's status is that of another machine.
        status = agent.status if agent.instance is None else agent.own_status
        if status is not None and status.node:
            return status.node
        return "" if agent.hello is None else agent.hello.hostname

    def is_withdrawn(self, host: str) -> bool:
        agent = self._agents[host]
        if agent.status is None:
            return False
        has_successor = agent.instance not in (None, agent.status.instance)
        return has_successor or not agent.status.has_node

    def add(self, host: str, now_s: float) -> None:
        self.hosts = (*self.hosts, host)
        self._agents[host] = _Agent(now_s, now_s, is_added=True, status=self.observe().get(host))

    def request(self, allocation: Allocation) -> None:
        self._backend.request(allocation)

    def release(self, allocation: Allocation) -> None:
        self._backend.release(allocation)
        self.hosts = tuple(host for host in self.hosts if host not in allocation)
        for host in allocation:
            if (stream := self._agents.pop(host).stream) is not None:
                del self._host_of[stream]
                stream.end()

    def replace(self, host: str, instance: str | None = None) -> None:
        agent = self._agents.get(host)
        if instance is None and agent is not None:
            instance = agent.adopted_instance if agent.hello is None else agent.instance
        if instance is not None and self.offer.can_replace:
            self._backend.replace(host, instance)

    def protect(self, protection: Protection) -> None:
        self._backend.protect(protection)

    def close(self, now_s: float, keep_ranks: bool = False) -> bool:
        if self._leave_by_s is None:
            self._leave_by_s = now_s
            if not keep_ranks:
                began_s = time.monotonic()
                self._backend.prepare_to_dismiss()
                self._leave_by_s += time.monotonic() - began_s + deadlines.CLEAN_UP_S
                for host in self._agents:
                    self.send(host, pb.HostOrder(leave="the run is over"))
        silent = self.silences(now_s)
        is_leaving = any(
            agent.stream is not None and host not in silent for host, agent in self._agents.items()
        )
        if is_leaving and now_s < self._leave_by_s:
            return False
        for stream in self._host_of:  # gRPC prints a traceback for each stream that it has to cancel.
            stream.end()
        self._server.close()
        self._backend.close(keep_ranks)
        return True

    def _take_statuses(self, now_s: float) -> None:
        statuses = self._backend.observe()
        for host, agent in self._agents.items():
            if (status := statuses.get(host)) is not agent.status:
                self._take_status(agent, status, now_s)

    def _take_status(self, agent: _Agent, status: HostStatus | None, now_s: float) -> None:
        earlier = agent.status
        agent.status = status
        if status is None or not status.has_node:
            return
        is_adopted = self._adopts and not agent.is_added
        if is_adopted and earlier is None and status.phase is HostPhase.RUNNING:
            agent.adopted_instance = status.instance
        if agent.stream is not None:
            agent.note_instance()
        if earlier is not None and (not earlier.has_node or earlier.instance != status.instance):
            agent.start_at_s = now_s
            agent.delay_s = _FIRST_BACKOFF_S
            if agent.hello is None:  # ``launch.host_start_s`` begins when the host leaves the queue.
                agent.heard_s = now_s

    def _read_successor(self) -> str | None:
        """Return the address of another launcher that has taken the run over."""
        with contextlib.suppress(OSError):
            owner = (self._folder / _OWNER_FILE).read_text().strip()
            address = (self._folder / ADDRESS_FILE).read_text().strip()
            if (address, owner) != (self._address, self._id):
                return address
        return None

    def _keep_agents(self, now_s: float, updates: Updates) -> None:
        silent = self.silences(now_s)
        for loss in self._backend.poll():
            agent = self._agents.get(loss.host)
            if agent is not None and (agent.stream is None or loss.host in silent):
                updates.hosts.append(loss)
        for host, agent in self._agents.items():
            if agent.stream is not None and host not in silent:
                agent.start_at_s = now_s + _FIRST_BACKOFF_S
            elif now_s >= agent.start_at_s and self._can_start_agent(host, agent):
                if self._backend.start_agent(host, self._command):
                    agent.delay_s = min(2 * agent.delay_s, _LONGEST_BACKOFF_S)
                agent.start_at_s = now_s + agent.delay_s

    def _can_start_agent(self, host: str, agent: _Agent) -> bool:
        if agent.status is not None:
            return agent.status.phase is HostPhase.RUNNING
        # The backend may not have all hosts of an earlier launcher.
        return host in self._requestable or host in self._backend.hosts

    def _take(
        self, stream: Stream, report: pb.HostReport | None, now_s: float, updates: Updates, runs: Runs
    ) -> None:
        if report is not None and report.HasField("hello"):
            self._greet(stream, report.hello, now_s)
        if (host := self._host_of.get(stream)) is None:
            return
        agent = self._agents[host]
        if report is None:
            del self._host_of[stream]
            agent.stream = None
            return
        if reason := self._reason_to_turn_away(agent, report):
            stream.send(pb.HostOrder(leave=reason))
            stream.end()
            del self._host_of[stream]
            agent.stream = None
            return
        agent.heard_s = now_s
        agent.clock.add(report.sent_s, time.time())
        updates.events += self._take_lines(agent, report, lambda name: runs(host, name))
        updates.incarnations += [(host, state) for state in report.incarnations]
        updates.checks += [(host, result) for result in report.checks]
        if report.all_incarnations and agent.hello is not None:
            names = frozenset(state.incarnation for state in report.incarnations)
            updates.hosts.append(Arrival(host, names, agent.hello.pid, agent.certain, agent.has_arrived))
            agent.has_arrived = True
            agent.certain = True
            agent.delay_s = _FIRST_BACKOFF_S
        if report.HasField("hello") or now_s - agent.answered_s >= REPORT_EVERY_S / 2:
            agent.answered_s = now_s
            self._state.lines_taken = agent.receipt.lines
            stream.send(pb.HostOrder(state=self._state))

    def _reason_to_turn_away(self, agent: _Agent, report: pb.HostReport) -> str:
        """Return why a new agent cannot join now, or an empty string. Only its first full report shows if it has ranks."""
        if agent.has_arrived or not report.all_incarnations:
            return ""
        if not report.incarnations and agent.instance is not None and self._backend.is_ending(agent.instance):
            return BEING_DELETED
        # This launcher would kill ranks that it does not know, although they may hold the newest state.
        has_ranks = any(not state.gone for state in report.incarnations)
        return OTHER_LAUNCH if has_ranks and not self._adopts else ""

    def _greet(self, stream: Stream, hello: pb.HostHello, now_s: float) -> None:
        if self._run_file and hello.run_file not in ("", self._run_file):
            logger.warning("The agent of %r stays out, because %s.", hello.host[:100], OTHER_RUN_FILE)
            stream.send(pb.HostOrder(leave=OTHER_RUN_FILE))
            stream.end()
            return
        agent = self._agents.get(hello.host)
        if agent is None and hello.host in self._requestable:
            # Its host is about to be added, or is being released. An agent that is ordered to exit is never restarted.
            stream.end()
            return
        if agent is not None and self._must_wait(hello, agent, now_s):
            stream.end()
            return
        if agent is None or hello.session in agent.replaced_sessions or self._leave_by_s is not None:
            why = "the run is over" if self._leave_by_s is not None else REPLACED
            why = f"the launcher knows no host {hello.host[:100]!r}" if agent is None else why
            stream.send(pb.HostOrder(leave=why))
            stream.end()
            return
        if agent.stream is not None:
            del self._host_of[agent.stream]
            agent.stream.end()
        if agent.hello is None or agent.hello.session != hello.session:
            agent.own_status = None
        if agent.hello is None:
            agent.certain = agent.is_added or not self._adopts
        elif agent.hello.session != hello.session:
            agent.replaced_sessions.add(agent.hello.session)
            agent.has_arrived = False
            agent.certain &= agent.hello.machine == hello.machine
            agent.lines_taken = 0
            agent.receipt = _Receipt()
            agent.clock = ClockOffset()
        agent.stream = stream
        agent.hello = hello
        self._host_of[stream] = hello.host
        agent.note_instance()

    def _must_wait(self, hello: pb.HostHello, agent: _Agent, now_s: float) -> bool:
        """Return whether a new agent must connect again later, because replacing ``agent`` would end its ranks."""
        if not self._agents_overlap or agent.stream is None or agent.hello is None:
            return False
        is_new = hello.session not in (agent.hello.session, *agent.replaced_sessions)
        return is_new and now_s - agent.heard_s <= self._silence_s

    def _take_lines(self, agent: _Agent, report: pb.HostReport, counts: Callable[[str], bool]) -> list[Event]:
        events: list[Event] = []
        if report.HasField("hello"):
            return events
        # After an adoption, lines that the previous launcher received are not resent, so the first gap is not a loss.
        dropped = report.first_line - agent.lines_taken
        if dropped > 0 and (agent.lines_taken or not self._adopts):
            events.append(
                Event("agent", 0, time.time(), "dropped", fields={"lines": dropped, "unseen": dropped})
            )
        for line in report.lines[max(0, agent.lines_taken - report.first_line) :]:
            event = parse_event(*source_of(line.log), line.line)
            if (
                event is not None
                and is_name(line.log)
                and line.log not in OWN_LOGS
                and (counts(event.replica_id) or event.kind in succession.OUTLASTING)
            ):
                events.append(event := replace(event, time=event.time + agent.clock.offset_s))
                self._follower.write(line.log, line_of(event))
        agent.lines_taken = max(agent.lines_taken, report.first_line + len(report.lines))
        if agent.receipt.lines < agent.lines_taken:
            self._follower.after_uploads(partial(agent.receipt.advance, agent.lines_taken))
        return events


def _required_digest(run: RunFile, folder: Path, adopts: bool) -> str:
    """Return the digest that an agent's run file must have, or an empty string if any will do."""
    # Other agents get the launch's file from their backend, and the ranks of a version read its own copy.
    if not run.launch.cluster.traits.user_starts_agents or run.launch.copy_code:
        return ""
    if adopts and launch_record.read(folder) is None:  # It may be this launcher's file that was edited.
        return ""
    return launch_record.program_digest(run)


def _bind(run: RunFile, folder: Path) -> str:
    """Return the address to listen on. Reuse an earlier launcher's port if it is free, for agents without a shared folder."""
    host, port = parse_address(run.launch.cluster.bind)
    with contextlib.suppress(OSError, ValueError):
        earlier = parse_address((folder / ADDRESS_FILE).read_text().strip())[1]
        port = port or (earlier if PortPicker.is_free(earlier) else 0)
    return join_address(host, port or PortPicker().pick())


def _own_host(run: RunFile, backend: Backend) -> str:
    cluster = run.launch.cluster
    host = cluster.address or parse_address(cluster.bind)[0]
    if host not in ("0.0.0.0", "::"):
        return host
    try:
        return route_to(backend.neighbour, 9)
    except OSError as error:
        raise ConfigError(
            f"there is no route to {backend.neighbour} ({error}): set launch.address to the address at which the hosts"
            " reach this machine."
        ) from error
