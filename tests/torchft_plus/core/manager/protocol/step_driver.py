"""One step core, driven directly. The group is "a"; in a list of members a capital letter is a joiner."""

from __future__ import annotations

from typing import Any

from lighthouse.common.messages import Head, Member, Process, Quorum
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import (
    Effect,
    Emit,
    SendPeers,
    SendToLighthouse,
    Tell,
    TellEach,
)
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.core.manager.protocol.topology import TreeShape
from torchft_plus.pb import peer_pb2 as pb

BASE, NEXT, LATER = Head(3, 5), Head(4, 7), Head(9, 6)
TIMEOUTS = Timeouts(12_000, 60_000)
CHAIN = TreeShape(above=1, fan_out=1)
FENCE = ["fenced", "abort", "QuorumRequest"]
FAULT = ["log fault", "Fault", *FENCE]


class Effects(list[str]):
    """The names of the effects, in order. ``of`` maps a name to the content of the last such effect."""

    def __init__(self, effects: list[Effect]) -> None:
        named = [_named(effect) for effect in effects]
        super().__init__(name for name, _ in named)
        self.of: dict[str, Any] = dict(named)
        self.pins = [(pin.head.step, pin.on, pin.readers) for name, pin in named if name == "pin"]


def _named(effect: Effect) -> tuple[str, Any]:
    match effect:
        case Tell(message) | SendPeers(_, message):
            return (body := message.WhichOneof("body")), getattr(message, body)
        case TellEach(commands):
            body = commands[0].WhichOneof("body")
            return f"each {body}", [getattr(command, body) for command in commands]
        case Emit(kind, fields):
            return f"log {kind}", fields
        case SendToLighthouse(message):
            return type(message).__name__, message
    return type(effect).__name__, effect


class Driver:
    """Exposes the core's events as methods that validate the core and return ``Effects``.

    ``members`` are those of quorum 7, which is made ready; if empty, there is no quorum yet. ``group`` holds
    fields of ``GroupInfo``.
    """

    def __init__(self, members: str = "ab", ranks: int = 1, **group: Any) -> None:
        info = GroupInfo(Process("a", "1"), "job", "here:1", ranks, **group)
        self.core = StepCore(info, TIMEOUTS, Head() if "A" in members else BASE)
        self.now_ms = self.round = 0
        self.ranks = range(ranks)
        if members:
            self.start()
            self.adopt(7, members, BASE)
            self.connect()
            for rank in self.ranks:
                self.rank_configured(rank, pb.RankConfigured(quorum_id=7))

    def __getattr__(self, event: str) -> Any:
        def call(*arguments: Any, **named: Any) -> Effects:
            effects = Effects(getattr(self.core, event)(*arguments, **named))
            self.core.validate()
            if "retry" in effects or "check" in effects:
                self.round += 1
            elif "log commit" in effects or "log quorum" in effects:
                self.round = 0
            return effects

        return call

    @property
    def at(self) -> dict[str, int]:
        return {"quorum_id": self.core.adopted.id, "step": self.core.head.step + 1, "round": self.round}

    @property
    def peers(self) -> list[int]:
        members = self.core.adopted.members
        return [rank for rank, member in enumerate(members) if member.process != self.core.group.process]

    def tells(self, text: str) -> bool:
        return any(text in sentence for sentence in self.core.decision_log())

    def adopt(
        self, number: int, members: str = "ab", base: Head | None = None, reload: bool = False
    ) -> Effects:
        listed = tuple(Member(Process(name.lower(), "1"), "", name.islower()) for name in members)
        return self.form(Quorum(number, listed, base or self.core.head, reload, "why"), self.now_ms)

    def connect(self, **layouts: str) -> Effects:
        names = [member.process.replica_id for member in self.core.adopted.members]
        hellos = [
            pb.PeerHello(
                state_addresses=[f"{name}{rank}" for rank in self.ranks],
                layout_digest=layouts.get(name),
            )
            for name in names
        ]
        return self.mesh_ready(self.core.adopted.id, dict(enumerate(hellos)), "")

    def stop(self, now: bool = True) -> Effects:
        return self.revoke(self.core.adopted.id, now, "why")

    def post(self, rank: int = 0, **fields: Any) -> Effects:
        report = pb.RankPosted(**{"attempt": self.at, "finite": True, "weight": 1} | fields)
        return self.rank_posted(rank, report, self.now_ms)

    def done(self, rank: int = 0, **fields: Any) -> Effects:
        return self.rank_done(rank, pb.RankDone(**{"attempt": self.at} | fields), self.now_ms)

    def wait(self, rank: int = 0, **fields: Any) -> Effects:
        return self.rank_waiting(rank, pb.RankWaiting(**{"attempt": self.at} | fields), self.now_ms)

    def busy(self, activity: str = "saving", rank: int = 0, ready: bool = False) -> Effects:
        return self.rank_busy(rank, pb.RankBusy(activity=activity, ready=ready), self.now_ms)

    def poll(self, rank: int = 0, **fields: Any) -> Effects:
        return self.rank_poll(rank, pb.RankPoll(**fields), self.now_ms)

    def boundary(self, rank: int = 0, **fields: Any) -> Effects:
        return self.rank_boundary(
            rank, pb.RankBoundary(**{"epoch": 1, "step": self.core.head.step, "visit": 1} | fields)
        )

    def fail_fetch(self, epoch: int = 1) -> Effects:
        return self.rank_fetch_failed(0, pb.RankFetchFailed(epoch=epoch, reason="no donor"))

    def hear(self, peer: int, **body: Any) -> Effects:
        return self.peer_frame(self.core.adopted.id, peer, pb.PeerFrame(**body), self.now_ms)

    def block(self, peer: int, **fields: Any) -> Effects:
        return self.hear(
            peer, block=self.at | {"head": from_head(self.core.head), "finite": True, "weight": 1} | fields
        )

    def yes(self, peer: int) -> Effects:
        return self.hear(peer, vote=self.at)

    def reduce(self, *theirs: dict[str, Any], **ours: Any) -> Effects:
        """Deliver a round's data; return the last piece's effects. ``theirs`` go into the blocks of the first peers."""
        for place, peer in enumerate(self.peers):
            self.block(peer, **(theirs[place] if place < len(theirs) else {}))
        for rank in self.ranks:
            self.post(rank, **ours)
        return [self.done(rank) for rank in self.ranks][-1]

    def step(self, *theirs: dict[str, Any], **ours: Any) -> Effects:
        """Like ``reduce``, and then all members vote yes."""
        return [self.reduce(*theirs, **ours), *map(self.yes, self.peers)][-1]
