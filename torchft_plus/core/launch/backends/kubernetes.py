"""The Kubernetes backend (docs/clusters/kubernetes.md).

Jobs keep one agent pod per host running. Watches pass the run's objects to ``kubernetes_reconciler``, and a thread makes
the calls that it returns.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from lighthouse.common.kubernetes import RUN_VARIABLE
from lighthouse.common.web_api import ApiError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.base import Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.backends.kubernetes_budget import DisruptionBudget
from torchft_plus.core.launch.backends.kubernetes_objects import (
    Pod,
    Write,
    newest_warning,
    read_job_set,
    read_pod,
    read_workload,
)
from torchft_plus.core.launch.backends.kubernetes_reconciler import (
    RELEASED,
    REQUESTED,
    Needs,
    Plan,
    Reconciler,
)
from torchft_plus.core.launch.backends.kubernetes_run import KubernetesRun, attempt, persist
from torchft_plus.core.launch.backends.kubernetes_watch import Receiver, Watch
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import Allocation, HostStatus, Offer, Protection
from torchft_plus.core.launch.run_state import groups_to_admit

logger = logging.getLogger(__name__)

_TURN_EVERY_S = 1.0
_TURN_PAUSE_S = 0.05
"""The least time between two turns, in which a burst of changes adds up."""
_FIRST_BACKOFF_S = 2.0
_LONGEST_BACKOFF_S = 120.0
_WRITES_IN_A_TURN = 16
"""The hosts' states and the budget must not wait behind the calls for hundreds of JobSets."""


@dataclass(frozen=True, slots=True)
class _Sent:
    """A call that has been made, and that the objects still ask for, if only because its result has yet to arrive."""

    write: Write
    pause_s: float
    repeat_at_s: float


class KubernetesBackend(Backend):
    """Uses the pods of one run as hosts. The JobSets that it can start and stop are its allocations.

    Args:
        hosts: The host names, from ``numbered_hosts``.
        name: The run's name, which its objects carry as a label.
        needs: What the run needs.

    Raises:
        ConfigError: The launcher is not running in a pod, or cannot list the run's objects.
    """

    def __init__(self, hosts: Sequence[str], name: str, needs: Needs | None = None) -> None:
        self._run = KubernetesRun(name)
        api = self._run.api
        paths = self._run.paths
        self._core = Reconciler(hosts, paths, needs or Needs())
        self._lock = threading.Lock()
        """Guards ``_core`` and ``_statuses``. No call to the API server is made under it."""
        self._wake = threading.Event()
        self._closing = threading.Event()
        core = self._core
        pods = Receiver(read_pod, self._locked(self._take_pods), self._locked(self._take_pod))
        job_sets = Receiver(read_job_set, self._locked(core.take_job_sets), self._locked(core.take_job_set))
        workloads = Receiver(
            read_workload, self._locked(core.take_workloads), self._locked(core.take_workload)
        )
        self._pods = Watch(api, [paths.agent_pods], pods, self._closing)
        self._job_sets = Watch(api, [paths.own_job_sets], job_sets, self._closing)
        self._workloads = Watch(api, paths.workloads, workloads, self._closing)
        self._can_read_workloads = True
        try:
            persist(self._job_sets.list)
            persist(self._pods.list)
        except ApiError as error:
            raise ConfigError(f"the launcher cannot list the run's objects: {error}.") from error
        self._list_workloads()
        offer = Offer(core.choose_allocations(), can_release=True, can_replace=True)
        super().__init__([host for host in hosts if core.is_wanted(host)], offer)
        self._statuses = core.plan(time.monotonic()).statuses
        self._budget = DisruptionBudget(api, name)
        self._protection: Protection | None = None
        self._budget_at_s = 0.0
        self._sent: dict[str, _Sent] = {}
        """By path."""
        self._failing: set[str] = set()
        """The purposes of the calls whose failure has been logged."""
        self._thread = threading.Thread(target=self._reconcile, name="kubernetes", daemon=True)
        self._pods.start()
        self._job_sets.start()
        self._thread.start()

    def observe(self) -> Mapping[str, HostStatus]:
        return self._statuses

    def poll(self) -> list[Loss]:
        with self._lock:
            return self._core.take_losses()

    def request(self, allocation: Allocation) -> None:
        with self._lock:
            if not self._core.is_wanted(allocation[0]):
                self._core.request(allocation)
                self._statuses = self._statuses | dict.fromkeys(allocation, REQUESTED)
        self._wake.set()

    def release(self, allocation: Allocation) -> None:
        with self._lock:
            self._core.release(allocation)
            self._statuses = self._statuses | dict.fromkeys(allocation, RELEASED)
        self._wake.set()

    def replace(self, host: str, instance: str) -> None:
        with self._lock:
            self._core.pods.give_up(host, instance)
        self._wake.set()

    def protect(self, protection: Protection) -> None:
        if protection != self._protection:
            self._protection = protection
            with self._lock:
                self._core.protect(protection)
            self._wake.set()

    def is_ending(self, instance: str) -> bool:
        with self._lock:
            return self._core.pods.is_deleted(instance)

    def prepare_to_dismiss(self) -> None:
        self._stop()
        self._run.keep_job_sets()

    def close(self, keep_agents: bool) -> None:
        self._stop()
        if keep_agents:
            return
        if self._protection is not None:
            attempt("lift the run's disruption budget", partial(self._budget.keep, Protection(), {}, ()))
        self._run.end()

    def _stop(self) -> None:
        """Stop the thread, and wait for it.

        The thread makes at most one more call, which has a deadline. A later one could undo the run's end.
        """
        self._closing.set()
        self._wake.set()
        self._thread.join()

    def _locked[**Arguments](self, take: Callable[Arguments, None]) -> Callable[Arguments, None]:
        def call(*arguments: Arguments.args, **keywords: Arguments.kwargs) -> None:
            with self._lock:
                take(*arguments, **keywords)
            self._wake.set()

        return call

    def _take_pods(self, pods: list[Pod]) -> None:
        self._core.pods.take_all(pods, time.monotonic())

    def _take_pod(self, pod: Pod, is_removed: bool) -> None:
        self._core.pods.take(pod, is_removed, time.monotonic())

    def _list_workloads(self) -> None:
        if not self._core.has_queue:
            return
        try:
            persist(self._workloads.list)
        except ApiError as error:
            if error.status not in (403, 404):
                return  # The watch keeps trying, and says so.
            self._can_read_workloads = False
            logger.warning(
                "The launcher cannot read Kueue's Workloads, so it can neither say why a group waits nor give unused"
                " quota back. For the next run, print the manifests with --queue."
            )

    def _reconcile(self) -> None:
        while not self._closing.is_set():
            self._wake.clear()
            self._turn(time.monotonic())
            self._closing.wait(_TURN_PAUSE_S)
            if not self._closing.is_set():
                self._wake.wait(_TURN_EVERY_S)

    def _turn(self, now_s: float) -> None:
        with self._lock:
            plan = self._core.plan(now_s)
            if plan.statuses != self._statuses:
                self._statuses = plan.statuses
            notes = self._core.pods.take_notes()
            has_queue = self._core.has_queue
        for note in notes:
            logger.warning("%s", note)
        if has_queue and self._can_read_workloads:
            self._workloads.start()
        self._keep_budget(plan, now_s)
        self._send(plan.writes, now_s)
        self._read_events(now_s)

    def _keep_budget(self, plan: Plan, now_s: float) -> None:
        if self._protection is None or now_s < self._budget_at_s:
            return
        purpose = "update the run's disruption budget"
        try:
            self._budget.keep(self._protection, plan.job_of, plan.ready)
            self._failing.discard(purpose)
        except ApiError as error:
            self._budget_at_s = now_s + 2 * _FIRST_BACKOFF_S
            self._complain(purpose, error)

    def _send(self, writes: Sequence[Write], now_s: float) -> None:
        """Make the calls that are new, and repeat the others at growing intervals."""
        self._sent = {
            write.path: sent
            for write in writes
            if (sent := self._sent.get(write.path)) is not None and sent.write == write
        }
        # One call for each object at a time, the most urgent one.
        by_path = {write.path: write for write in reversed(writes)}
        due = [
            write
            for write in writes
            if by_path[write.path] is write
            and (write.path not in self._sent or now_s >= self._sent[write.path].repeat_at_s)
        ]
        if len(due) > _WRITES_IN_A_TURN:
            self._wake.set()
        for write in due[:_WRITES_IN_A_TURN]:
            if self._closing.is_set():
                return
            earlier = self._sent.get(write.path)
            pause_s = _FIRST_BACKOFF_S if earlier is None else min(2 * earlier.pause_s, _LONGEST_BACKOFF_S)
            self._sent[write.path] = _Sent(write, pause_s, time.monotonic() + pause_s)
            try:
                if self._run.send(write) and write.note and earlier is None:
                    logger.warning("%s", write.note)
                self._failing.discard(write.purpose)
            except ApiError as error:
                self._complain(write.purpose, error)
                return  # The next call might wait for its deadline too.

    def _read_events(self, now_s: float) -> None:
        with self._lock:
            subject = self._core.event_queries.take_due(now_s)
        if subject is None or self._closing.is_set():
            return
        with contextlib.suppress(ApiError):  # The events only explain a wait, and are read again.
            events = self._run.api.call("GET", self._run.paths.events(*subject))[1]["items"]
            with self._lock:
                self._core.event_queries.answer(subject, newest_warning(events))
            self._wake.set()

    def _complain(self, purpose: str, error: ApiError) -> None:
        if purpose not in self._failing:
            self._failing.add(purpose)
            logger.warning("The launcher cannot %s, and keeps trying: %s", purpose, error)


def make(context: BackendContext) -> Backend:
    """Create the backend. Raises ConfigError."""
    run = context.run
    hosts = numbered_hosts(run, run.launch.most_hosts)
    needs = Needs(
        least_groups=groups_to_admit(run),
        reserve=frozenset(hosts).difference(numbered_hosts(run)),
        wait_s=run.launch.restarts.host_wait_s,
        adopts=context.adopts,
    )
    name = context.environment.get(RUN_VARIABLE, "")
    return KubernetesBackend(hosts + run.worker_layout.host_names, name, needs)
