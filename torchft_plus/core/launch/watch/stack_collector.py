"""Asks all hosts for their ranks' stacks, compares the answers, and logs the event ``stacks``."""

from __future__ import annotations

import math
import uuid
from collections.abc import Iterable
from dataclasses import dataclass, field

from lighthouse.common.events import EventLog
from lighthouse.history.event import Event
from lighthouse.history.progress import RunProgress
from lighthouse.history.stack_text import REQUESTED, event_fields, stack_lines
from lighthouse.history.stacks import UNREAD, RankName, Stack, StackActivity, by_suspicion, stacks_in
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.cluster.fleet import Fleet
from torchft_plus.core.launch.cluster.incarnations import Incarnations
from torchft_plus.core.launch.watch.stack_triggers import StackTriggers, Trigger
from torchft_plus.pb import host_pb2 as pb

GATHER_PAUSE_S = 0.5
"""Groups that hang together report it at slightly different times. They share the collection that began this recently."""
DEADLINE_S = 6.0
"""Longer than a host takes to read its ranks."""
_ANSWER_CHARS = 150_000
"""An event must fit into one message to the Lighthouse."""


@dataclass(slots=True)
class _Collection:
    triggers: list[Trigger]
    step: int
    began_s: float
    suspects: set[str]
    awaited: dict[str, list[RankName]]
    """The ranks of each host that has not answered."""
    stacks: list[Stack] = field(default_factory=list[Stack])
    flight_recorder: str = ""


class StackCollector:
    """Collects the stacks of all ranks when a group hangs, and on request. No method blocks.

    Args:
        fleet: the hosts.
        incarnations: the groups that run on them.
        progress: the run's progress, which the caller updates before ``feed``.
        log: the launcher's event log.
        run: the run file.
    """

    def __init__(
        self,
        fleet: Fleet,
        incarnations: Incarnations,
        progress: RunProgress,
        log: EventLog,
        run: RunFile,
    ) -> None:
        self._fleet = fleet
        self._incarnations = incarnations
        self._progress = progress
        self._log = log
        self._ranks_per_host = run.launch.ranks_per_host
        busy_limit_ms = max(run.fault_tolerance.busy_timeout_ms, run.fault_tolerance.timeout_ms)
        self._triggers = StackTriggers(self._is_alive, busy_limit_ms / 1000)
        self._open: dict[str, _Collection] = {}

    def feed(self, event: Event, now_s: float) -> None:
        """Receive an event from any log."""
        if event.kind != "host_stacks":
            if trigger := self._triggers.feed(event, self._progress.step, now_s):
                self._collect(trigger, now_s)
        elif (collection := self._open.get(event.text("id"))) and collection.awaited.pop(
            event.text("host"), None
        ):
            collection.stacks += stacks_in(event.fields.get("stacks"))
            collection.flight_recorder = collection.flight_recorder or event.text("flight_recorder")

    def request(self, order_id: str, now_s: float) -> None:
        """Collect the stacks for an operator. The ``answer`` has the order's id."""
        self._begin(order_id, Trigger(REQUESTED, "an operator asked for the stacks"), now_s)

    def before_kill(self, replica_ids: Iterable[str], reason: str, now_s: float) -> None:
        """Explain the hang of these groups, unless that has been done. The hosts read the stacks before they kill."""
        for trigger in self._triggers.before_kill(replica_ids, reason, self._progress.step):
            self._collect(trigger, now_s)

    def tick(self, now_s: float) -> None:
        """Begin the collections that are due, and conclude those that are complete or late."""
        for trigger in self._triggers.tick(self._progress.step, now_s):
            self._collect(trigger, now_s)
        self._conclude_due(now_s)

    def finish(self) -> None:
        """Conclude with the answers that have arrived, because the run is over."""
        for collection in self._open.values():
            collection.awaited.clear()
        self._conclude_due(math.inf)

    def _is_alive(self, replica_id: str, incarnation_id: str) -> bool:
        incarnation = self._incarnations.current.get(replica_id)
        replica = self._progress.replicas.get(replica_id)
        if incarnation is None or incarnation.id != incarnation_id or replica is None or replica.exited:
            return False
        return not (incarnation.failed or incarnation.is_gone or incarnation.ending == "SIGKILL")

    def _collect(self, trigger: Trigger, now_s: float) -> None:
        for collection in self._open.values():
            if now_s < collection.began_s + GATHER_PAUSE_S and collection.triggers[0].cause != REQUESTED:
                collection.triggers.append(trigger)
                collection.suspects.update(self._triggers.suspects)
                return
        self._begin(uuid.uuid4().hex, trigger, now_s)

    def _begin(self, name: str, trigger: Trigger, now_s: float) -> None:
        orders: dict[str, pb.CollectStacks] = {}
        awaited: dict[str, list[RankName]] = {}
        for group, incarnation in self._incarnations.current.items():
            for index, host in enumerate(incarnation.hosts):
                if (
                    host not in incarnation.lost
                    and host in incarnation.parts
                    and not incarnation.parts[host].over
                ):
                    orders.setdefault(host, pb.CollectStacks(id=name, host=host)).groups[incarnation.id] = (
                        group
                    )
                    ranks = range(index * self._ranks_per_host, (index + 1) * self._ranks_per_host)
                    awaited.setdefault(host, []).extend(RankName(group, rank, host) for rank in ranks)
        suspects = set(self._triggers.suspects)
        self._open[name] = _Collection([trigger], self._progress.step, now_s, suspects, awaited)
        for host, order in orders.items():
            self._fleet.send(host, pb.HostOrder(stacks=order))

    def _conclude_due(self, now_s: float) -> None:
        for name, collection in list(self._open.items()):
            if now_s >= collection.began_s + (DEADLINE_S if collection.awaited else GATHER_PAUSE_S):
                self._conclude(name, self._open.pop(name))

    def _conclude(self, name: str, collection: _Collection) -> None:
        unread = [
            Stack(tuple(ranks), state=UNREAD, note="its host did not answer")
            for ranks in collection.awaited.values()
        ]
        stacks = [*collection.stacks, *unread]
        frozen = {
            rank.replica_id for stack in stacks if stack.doing is StackActivity.FROZEN for rank in stack.ranks
        }
        triggers: list[Trigger] = []
        for trigger in collection.triggers:
            if trigger.only_if_frozen and trigger.replica_id not in frozen:
                self._triggers.withdraw(trigger)
                collection.suspects.discard(trigger.replica_id)
            else:
                triggers.append(trigger)
        # A group that hung earlier, and waits to be killed, must not hide the one that hangs now.
        new = {trigger.replica_id for trigger in triggers}
        suspects = {
            suspect for suspect in collection.suspects if suspect.partition(".")[0] in new
        } or collection.suspects
        if triggers and (stacks or triggers[0].cause == REQUESTED):
            fields = event_fields(
                by_suspicion(stacks, suspects), triggers[0].cause, collection.step, triggers[0].reason
            )
            fields["flight_recorder"] = collection.flight_recorder
            self._log.emit("stacks", id=name, **fields)
            if triggers[0].cause == REQUESTED:
                lines = stack_lines(Event("launcher", 0, 0.0, "stacks", fields=fields), in_full=True)
                text = "\n".join(lines)[:_ANSWER_CHARS] or fields["text"]
                self._log.emit("answer", id=name, refused=False, text=text, order="stacks")
