"""``torchft-plus agent``: the agent of one cluster host, as a separate process.

It connects to the launcher, and keeps its ranks running while the launcher is unreachable. If the agent is killed, so are its
ranks. Before any other end, they leave and save (``departure``).
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import logging
import os
import select
import signal
import socket
import time
import uuid
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from lighthouse.common.addresses import (
    BIND_VARIABLE,
    IN_FILE,
    is_wildcard,
    join_address,
    numeric,
    parse_address,
    publish,
)
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.kubernetes import ADMITTED_FILE, POD_UID_VARIABLE
from lighthouse.common.queued_logging import vital_thread
from lighthouse.common.security import Security, without_security
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch import deadlines, launch_record
from torchft_plus.core.launch.clock import LoopClock
from torchft_plus.core.launch.events.event_follower import EventFollower
from torchft_plus.core.launch.host import run_settings
from torchft_plus.core.launch.host.agent import HostAgent, is_start
from torchft_plus.core.launch.host.departure import DUPLICATE, LEFT, ORPHANED, REFUSED, SIGNALLED, Departure
from torchft_plus.core.launch.host.notices import NoticeWatch
from torchft_plus.core.launch.host.output import copying_to_stdout
from torchft_plus.core.launch.host.uplink import Uplink
from torchft_plus.core.process import version
from torchft_plus.pb import host_pb2 as pb

logger = logging.getLogger(__name__)

REPORT_EVERY_S = 0.25
SILENCE_S = deadlines.SILENT_LAUNCHER_S
"""After this much silence from the launcher, the agent reconnects, since the launcher may have moved."""
KEPT_LINES = 200_000
"""Number of events that are buffered for an unreachable launcher. Older ones are dropped and counted."""
_BYTES_IN_A_REPORT = 1 << 20
_POLL_MS = 10
_COMPLAIN_EVERY_S = 30.0
_PUBLISH_S = 3.0
"""The wait for the Lighthouse's address to be written to the run folder. Then new ranks get the address itself."""
REPLACED = "another agent has replaced it"
"""The launcher's reason for dismissing an agent whose host has a newer one."""
BEING_DELETED = "its pod is being deleted"
"""The launcher's reason for dismissing an agent that has missed its SIGTERM, as PID 1 does before it has a handler."""
OTHER_LAUNCH = "the launcher cannot adopt them"
"""The launcher's reason for turning away an agent with the ranks of an earlier launch. The agent returns when they have saved."""
OTHER_RUN_FILE = "its run file differs from the launch's: start it with the file as it was at the launch"
_STATUS_FOR = {REPLACED: DUPLICATE, BEING_DELETED: SIGNALLED, OTHER_RUN_FILE: REFUSED}
"""With ``LEFT``, a Job would count these hosts as done, and never start them again."""


def serve(run: RunFile, folder: Path, host: str, launcher: str, environment: Mapping[str, str]) -> int:
    """Run the agent of ``host`` until the launcher ends the run, or is unreachable for ``outage_limit_ms``.

    Args:
        run: the checked run file, read without this host's variables.
        folder: the run folder, which need not be shared. This host writes to ``hosts/HOST`` in it.
        host: the name under which the launcher expects this host.
        launcher: the launcher's address, in any form that ``candidates`` accepts.
        environment: the environment, with the run's token and certificates.

    Returns:
        ``LEFT``, ``ORPHANED``, ``SIGNALLED``, ``REFUSED`` (wrong token, run file or overrides), or ``DUPLICATE`` if this
        host has another agent. On Kubernetes an orphaned agent returns ``LEFT``, because its Job would keep replacing a
        failed pod.
    """
    with socket.socket(socket.AF_UNIX) as lock:
        try:  # The kernel frees an abstract name with its process, which no lock file on a shared disk can promise.
            lock.bind(b"\0torchft-plus-" + hashlib.sha256(f"{folder}/{host}".encode()).hexdigest().encode())
        except OSError:
            logger.warning("%s already has an agent for this run", host)
            return DUPLICATE
        if host in run.worker_layout.host_names:  # It never starts a rank.
            run = replace(run, launch=replace(run.launch, zygote=False))
        signal.signal(signal.SIGHUP, lambda *_: None)  # Outlive the connection that started the agent.
        environment = {**environment, version.FINGERPRINTS_VARIABLE: str(folder.absolute() / "events")}
        with copying_to_stdout() if run.launch.cluster.traits.log_command else contextlib.nullcontext():
            return _Service(run, folder / "hosts" / host, host, launcher, environment).run()


def proves_end(status: int) -> bool:
    """True if an agent that ends with this status, negative for a signal, leaves no rank on its host.

    Other statuses can also be those of a shell, an import or a run file that failed before the lock was tried, and an
    earlier agent may still hold that.
    """
    return status <= LEFT or status == SIGNALLED


def longest_shutdown_s(run: RunFile) -> float:
    """Return how long an agent may take to exit after SIGTERM."""
    return leave_grace_s(run) + deadlines.KILLED_RANK_S


def leave_grace_s(run: RunFile) -> float:
    """Return how long ranks get after SIGTERM to finish their step and save. A scheduler may end them earlier."""
    return run.launch.stop_grace_s + run.fault_tolerance.busy_timeout_ms / 1000


def _machine() -> str:
    """Return an id that is equal for two agents only if they compete for the same lock."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip() + os.readlink("/proc/self/ns/net")


class _Service:
    def __init__(
        self, run: RunFile, folder: Path, host: str, launcher: str, environment: Mapping[str, str]
    ) -> None:
        self._run = run
        self._launcher = launcher
        self._host_environment = environment
        self._has_settings = False
        environment = run_settings.without_settings(environment)
        bind = run.launch.env.get(BIND_VARIABLE, environment.get(BIND_VARIABLE))
        self._own_address = numeric(bind) if bind else ""
        self._security: Security = run.security.resolve(environment)
        # With another HOME in launch.env, a rank would not find the user's token.
        environment = without_security(environment) | self._security.environment()
        self._hello = pb.HostHello(
            host=host,
            session=uuid.uuid4().hex,
            machine=_machine(),
            pid=os.getpid(),
            hostname=socket.gethostname(),
            instance=environment.get(POD_UID_VARIABLE, ""),
            run_file=launch_record.program_digest(run),
        )
        self._admitted_file = folder.parents[1] / ADMITTED_FILE if self._hello.instance else None
        """The file that makes this agent's pod ready. None outside a pod, and once it has been created."""
        self._admitter = IoQueue("admission writer")
        self._follower = EventFollower(folder / "events", environment)
        self._events = self._follower.open_log("agent", f"agent {host}")
        self._agent = HostAgent(run, folder, self._follower.environment, self._events, folder.parents[1])
        self._address_file = folder / "lighthouse.address"
        self._publisher = IoQueue("address writer")
        self._lighthouse = ""
        """The address in that file."""
        self._silence_s = SILENCE_S
        self._notices = NoticeWatch(run, [host], folder / "logs", environment, self._events)
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._uplink: Uplink | None = None
        self._attempts = itertools.count()
        self._lines: deque[pb.EventLine] = deque(maxlen=KEPT_LINES)
        self._read_lines = 0
        self._has_lines_of_other_launch = False
        self._sent_lines: int | None = None
        """The number of the next line to send on this stream. None until the launcher has reported which lines it has."""
        self._greeted = self._was_heard = False
        self._clock = LoopClock()
        self._heard_s = self._dialled_s = self._reported_s = self._clock.now_s()
        self._quiet_until_s = 0.0
        orphaned_status = LEFT if run.launch.cluster.traits.restarts_agents else ORPHANED
        self._departure = Departure(leave_grace_s(run), orphaned_status)
        self._is_signalled = False
        self._ranks_are_leaving = False

    def run(self) -> int:
        signal.signal(signal.SIGTERM, self._on_sigterm)
        signal.signal(signal.SIGUSR1, self._on_sigterm)
        signal.signal(signal.SIGUSR2, self._notices.on_signal)
        try:
            status = self._serve()
        except BaseException as error:
            self._outlast(error)
            raise
        finally:
            self._close()
        # This comes after the ranks' last output, because a scheduler shows the end of the log as the cause.
        logger.info("the agent exits with status %d: %s", status, self._departure.reason)
        return status

    def _serve(self) -> int:
        self._agent.open(self._clock.now_s())
        with vital_thread():
            while True:
                self._wait()
                now_s = self._clock.now_s()
                self._turn(now_s)
                if (status := self._departure.poll(bool(self._agent.unkilled), now_s)) is not None:
                    return status

    def _outlast(self, error: BaseException) -> None:
        """Let the ranks leave and save although the agent has failed, or got Ctrl-C. Another Ctrl-C ends the wait."""
        if not self._agent.unkilled:
            return
        logger.error("the ranks leave and save, because the agent cannot continue: %r", error)
        deadline_s = self._clock.now_s() + leave_grace_s(self._run)
        self._agent.ask_all_to_leave()
        while any(child.exit_status() is None for child in self._agent.unkilled):
            if self._clock.tick() > deadline_s:
                return
            time.sleep(_POLL_MS / 1000)
            with contextlib.suppress(Exception):  # The error may recur in every turn.
                self._exchange(self._clock.now_s(), is_new=False)

    def _close(self) -> None:
        deadline_s = self._clock.now_s() + deadlines.KILLED_RANK_S
        while not (self._notices.close() & self._agent.close()) and self._clock.now_s() < deadline_s:
            self._wait()
        if self._uplink is not None:
            if self._sent_lines is not None:  # The last report has the ranks' exits, and their save.
                self._uplink.finish()
            self._uplink.close()
        self._events.close()
        self._follower.close()

    def _on_sigterm(self, *_: object) -> None:
        """Note the signal. The loop acts on it, because a handler may run in the middle of any other call."""
        self._is_signalled = True

    def _wait(self) -> None:
        poller = select.poll()
        for descriptor in (self._wake, *self._agent.descriptors):
            poller.register(descriptor, select.POLLIN)
        poller.poll(_POLL_MS)
        self._clock.tick()
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self._wake)

    def _turn(self, now_s: float) -> None:
        if self._is_signalled:
            self._is_signalled = False
            self._departure.on_signal(now_s)
        self._keep_uplink(now_s)
        self._notices.poll(now_s)
        is_new = self._take_orders(now_s)
        if now_s - self._heard_s > self._run.fault_tolerance.outage_limit_ms / 1000:
            self._on_outage(now_s)
        if self._departure.has_begun and not self._ranks_are_leaving:
            self._agent.ask_all_to_leave()
            if self._agent.unkilled:
                logger.info("the ranks leave and save: %s", self._departure.reason)
        self._ranks_are_leaving = self._departure.has_begun
        self._exchange(now_s, is_new)

    def _on_outage(self, now_s: float) -> None:
        if not self._departure.has_begun:
            self._departure.on_outage(
                f"no launcher has answered at {self._launcher} for outage_limit_ms", now_s
            )
            self._hang_up()

    def _exchange(self, now_s: float, is_new: bool) -> None:
        """Watch the processes, and report to the launcher. With ``is_new`` it gets the whole state."""
        incarnations = self._agent.poll(now_s, everything=is_new)
        # The logs are read after the exits, so that a rank's last events are known when its exit is judged.
        for log, line in self._follower.read_lines():
            self._lines.append(pb.EventLine(log=log, line=line[:_BYTES_IN_A_REPORT]))
            self._read_lines += 1
        self._report(incarnations, is_new, now_s)
        # A result that is lost with the stream does no harm: the launcher repeats its order.
        checks = self._agent.checker.poll(now_s)
        if checks and self._uplink and self._sent_lines is not None:
            report = pb.HostReport(first_line=self._sent_lines, sent_s=time.time())
            report.checks.extend(result for _, result in checks)
            self._uplink.send(report)

    def _keep_uplink(self, now_s: float) -> None:
        uplink = self._uplink
        if uplink is not None and uplink.orders.empty():
            is_silent = now_s - max(self._heard_s, self._dialled_s) > self._silence_s
            if uplink.refused and not self._was_heard:
                reason = f"the launcher at {self._launcher} cannot be used: {uplink.error}"
                self._departure.on_dismissal(REFUSED, reason, now_s)
            elif uplink.error or is_silent:
                if self._sent_lines is not None or (not self._was_heard and now_s >= self._quiet_until_s):
                    self._quiet_until_s = now_s + _COMPLAIN_EVERY_S
                    logger.info("no launcher at %s: %s", self._launcher, uplink.error or "it is silent")
                if is_silent:
                    self._silence_s = min(2 * self._silence_s, 4 * SILENCE_S)
                self._hang_up()
        # The first ranks wait for the zygote, whose imports each of them would otherwise repeat.
        is_ready = self._was_heard or not self._agent.importing
        if not is_ready:  # No launcher can answer an agent that has not called yet.
            self._heard_s = now_s
        is_due = self._uplink is None and now_s - self._dialled_s >= REPORT_EVERY_S
        if is_due and is_ready and self._departure.may_connect(bool(self._agent.unkilled)):
            if self._has_lines_of_other_launch:  # They would count in this launcher's verdict.
                self._has_lines_of_other_launch = False
                self._lines.clear()
                self._read_lines = 0
            self._uplink = Uplink(self._launcher, next(self._attempts), self._security, self._wake)
            self._dialled_s = now_s
        if self._uplink is not None and self._uplink.route is not None and not self._greeted:
            self._hello.address = self._own_address or self._uplink.route[1]
            self._uplink.send(pb.HostReport(hello=self._hello, sent_s=time.time()))
            self._greeted = True

    def _hang_up(self) -> None:
        if self._uplink is not None:
            self._uplink.close()
        self._uplink = None
        self._sent_lines = None
        self._greeted = False

    def _take_orders(self, now_s: float) -> bool:
        """Carry out the pending orders. Return True if the launcher has just answered on a new stream."""
        was_open = self._sent_lines is not None
        while self._uplink is not None and not self._uplink.orders.empty():
            order = self._uplink.orders.get()
            self._heard_s = now_s
            self._was_heard = True
            self._silence_s = SILENCE_S
            if order.HasField("state"):
                self._take_state(order.state)
            elif order.leave == OTHER_LAUNCH:
                self._departure.on_other_launch(OTHER_LAUNCH, now_s)
                self._has_lines_of_other_launch = True
                self._hang_up()
            elif order.HasField("leave"):
                self._departure.on_dismissal(_STATUS_FOR.get(order.leave, LEFT), order.leave, now_s)
            elif order.inject.action == "kill_host":
                os.kill(os.getpid(), signal.SIGKILL)
                os._exit(128 + signal.SIGKILL)  # PID 1, as in a container, cannot kill itself.
            elif not (is_start(order) and self._departure.has_begun):
                self._agent.execute(order)
        return self._sent_lines is not None and not was_open

    def _take_state(self, state: pb.LauncherState) -> None:
        assert self._uplink is not None and self._uplink.route is not None
        if not self._has_settings:  # They are taken once, so that a restarted rank gets what the others have.
            try:
                self._take_settings(state.settings)
            except ConfigError as error:
                self._departure.on_dismissal(REFUSED, str(error), self._heard_s)
                return
        self._agent.calm = state.calm
        address = state.lighthouse
        self._departure.on_admission()
        if self._admitted_file is not None and self._admitter.is_idle:
            self._admitter.submit(partial(self._mark_admitted, self._admitted_file))
        if state.run_folder:
            self._agent.backup.share(Path(state.run_folder))
        while self._lines and self._read_lines - len(self._lines) < state.lines_taken:
            self._lines.popleft()
        if self._sent_lines is None:
            self._sent_lines = state.lines_taken
        if not is_wildcard(address) and (self._run.fault_tolerance.lighthouse or address.startswith(IN_FILE)):
            self._agent.lighthouse_address = address
            return
        # The launcher's own Lighthouse moves with it, and ranks reread this file whenever they connect.
        if is_wildcard(address):
            address = join_address(self._uplink.route[0], parse_address(address)[1])
        if address != self._lighthouse and self._publisher.is_idle:
            self._publisher.submit(partial(self._publish, address))
        elif self._publisher.running_s > _PUBLISH_S:
            self._agent.lighthouse_address = address

    def _take_settings(self, sent: Mapping[str, str]) -> None:
        self._run = run_settings.resolved(self._run, sent, self._host_environment)
        self._agent.use_settings(self._run)
        self._departure.grace_s = leave_grace_s(self._run)
        self._has_settings = True

    def _mark_admitted(self, file: Path) -> None:
        with contextlib.suppress(OSError):  # The launcher's next answer is the next try.
            file.touch()
            self._admitted_file = None

    def _publish(self, address: str) -> None:
        try:
            publish(self._address_file, address)
            self._agent.note_published(address)
            self._agent.lighthouse_address = f"{IN_FILE}{self._address_file}"
            self._lighthouse = address
        except OSError:
            self._agent.lighthouse_address = address

    def _report(self, incarnations: list[pb.IncarnationState], all_incarnations: bool, now_s: float) -> None:
        if self._uplink is None or self._sent_lines is None:
            return
        count = min(len(self._lines), self._read_lines - self._sent_lines)
        if not (count or incarnations or all_incarnations or now_s - self._reported_s >= REPORT_EVERY_S):
            return
        report = pb.HostReport(first_line=self._read_lines - count)
        size_bytes = 0
        for line in reversed(list(itertools.islice(reversed(self._lines), count))):
            if size_bytes > _BYTES_IN_A_REPORT:
                report.sent_s = time.time()
                self._uplink.send(report)
                report = pb.HostReport(first_line=report.first_line + len(report.lines))
                size_bytes = 0
            report.lines.append(line)
            size_bytes += len(line.line)
        report.MergeFrom(
            pb.HostReport(incarnations=incarnations, all_incarnations=all_incarnations, sent_s=time.time())
        )
        self._uplink.send(report)
        self._sent_lines = self._read_lines
        self._reported_s = now_s
