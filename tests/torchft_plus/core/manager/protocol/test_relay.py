"""Step cores on a tree of relays, with frames in any order that connections allow. The full mesh is the oracle."""

from __future__ import annotations

import random
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lighthouse.common.messages import Head, Member, Process, Quorum
from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.control_blocks import for_verdict, summarise, wrong_head
from torchft_plus.core.manager.protocol.effects import ConnectMesh, Emit, SendPeers, Tell
from torchft_plus.core.manager.protocol.frame_validation import FrameValidator, WireError
from torchft_plus.core.manager.protocol.relay import Deliver, Relay, Write
from torchft_plus.core.manager.protocol.step_core import GroupInfo, StepCore
from torchft_plus.core.sentinel.decision import judge
from torchft_plus.pb import peer_pb2 as pb

TIMEOUTS = Timeouts()
HELLO = pb.PeerHello(state_addresses=["host:1"])


class Leaders:
    def __init__(self, count: int, windowed: bool = False) -> None:
        processes = [Process(str(rank), "") for rank in range(count)]
        quorum = Quorum(7, tuple(Member(one, "", True) for one in processes), Head())
        self.cores = [
            StepCore(GroupInfo(one, "", "", 1, windowed=windowed), TIMEOUTS, Head()) for one in processes
        ]
        self.relays: list[Relay] = []
        self.borders: list[FrameValidator] = []
        self.tamper: Callable[[int, pb.PeerFrame], None] | None = None
        self.refused: set[int] = set()
        self.commits: list[pb.CommitCommand] = []
        self.wires: dict[tuple[int, int], deque[bytes]] = defaultdict(deque)
        self.events: dict[tuple[int, str], dict] = {}
        self.sent: Counter[int] = Counter()
        self.frozen: set[int] = set()
        self.now_ms = 0
        self._random = random.Random(count)
        for rank, core in enumerate(self.cores):
            self.carry_out(
                rank, core.form(quorum, 0) + core.rank_configured(0, pb.RankConfigured(quorum_id=7))
            )
        self.run()
        assert all(len(core._member.hellos) == count for core in self.cores)
        self.sent.clear()

    def carry_out(self, rank: int, effects: list) -> None:
        core, left = self.cores[rank], deque(effects)
        while left:
            match effect := left.popleft():
                case ConnectMesh():
                    self.relays.append(Relay(effect.topology, TIMEOUTS.vote_ms))
                    self.borders.append(FrameValidator(effect.topology, HELLO))
                    left += self.relays[rank].connected(dict.fromkeys([rank, *effect.topology.beyond], HELLO))
                case SendPeers():
                    left += self.relays[rank].send(effect.frame, self.now_ms)
                case Write():
                    for neighbour in effect.neighbours:
                        self.wires[rank, neighbour].append(effect.frame.SerializeToString())
                        self.sent[rank] += 1
                case Deliver():
                    left += core.peer_frame(7, *effect, self.now_ms)
                case Tell() if effect.command.HasField("commit"):
                    self.commits.append(effect.command.commit)
                case Emit():
                    self.events[rank, effect.kind] = effect.fields
                case (hellos,):
                    left += core.mesh_ready(7, hellos, "")

    def receive(self, source: int, rank: int, frame: pb.PeerFrame) -> None:
        if self.tamper:
            self.tamper(source, frame)
        try:
            self.borders[rank].admit(source, frame)
        except WireError as error:
            assert self.tamper, error
            self.refused.add(source)
            self.carry_out(rank, self.cores[rank].peer_lost(7, source, str(error)))
        else:
            self.carry_out(rank, self.relays[rank].received(source, frame, self.now_ms))
        self.relays[rank].validate()

    def run(self, for_ms: int = 0) -> None:
        end_ms = self.now_ms + for_ms
        while True:
            while edges := [edge for edge, wire in self.wires.items() if wire and edge[1] not in self.frozen]:
                source, rank = edge = self._random.choice(edges)
                frame = pb.PeerFrame.FromString(self.wires[edge].popleft())
                self.receive(source, rank, frame)
            awake = [
                (relay.deadline_ms(), rank)
                for rank, relay in enumerate(self.relays)
                if rank not in self.frozen
            ]
            self.now_ms, rank = min([(end_ms, -1), *(one for one in awake if one[0] is not None)])
            if rank < 0:
                return
            self.carry_out(rank, self.relays[rank].tick(self.now_ms))

    def post(self, absent: int = -1, unfinished: int = -1) -> None:
        for rank, core in enumerate(self.cores):
            attempt = pb.Attempt(quorum_id=7, step=core.head.step + 1)
            posted = pb.RankPosted(attempt=attempt, finite=True, weight=1, scalars={"loss": 1 / (rank + 3)})
            if rank != absent:
                self.carry_out(rank, core.rank_posted(0, posted, self.now_ms))
            if rank not in (absent, unfinished):
                self.carry_out(rank, core.rank_done(0, pb.RankDone(attempt=attempt), self.now_ms))
        self.run()


@pytest.mark.parametrize("count", [9, 22, 128])
def test_a_step_takes_four_frames_per_edge_and_all_leaders_commit_the_same_bits(count: int) -> None:
    leaders = Leaders(count)
    for _ in range(3):
        leaders.post()
        leaders.run(60_000)
    commits = [leaders.events[rank, "commit"] for rank in range(count)]
    assert all(one == commits[0] for one in commits) and (commits[0]["step"], commits[0]["contributors"]) == (
        3,
        count,
    )
    assert commits[0]["scalars"]["loss"] == pytest.approx(sum(1 / (rank + 3) for rank in range(count)))
    assert (leaders.sent.total(), max(leaders.sent.values())) == (3 * 4 * (count - 1), 3 * 10)
    assert all(len(relay._rounds) == 1 for relay in leaders.relays)


@pytest.mark.parametrize("late", [0, 1, 6, 29])
@pytest.mark.parametrize("how", ["absent", "unfinished", "frozen"])
def test_every_leader_blames_the_late_member(how: str, late: int) -> None:
    leaders = Leaders(30)
    leaders.frozen = {late} if how == "frozen" else set()
    leaders.post(**{how.replace("frozen", "absent"): late})
    leaders.run(TIMEOUTS.vote_ms if how == "unfinished" else TIMEOUTS.timeout_ms)
    for rank in set(range(30)) - {late}:
        leaders.carry_out(rank, leaders.cores[rank].tick(leaders.now_ms))
        assert leaders.events[rank, "fault"]["peer"] == str(late)


def test_a_fence_after_a_withheld_vote_reaches_all_leaders_and_is_not_a_no_vote() -> None:
    leaders = Leaders(30)
    leaders.post(unfinished=5)  # Rank 1 withholds its vote until this child's arrives.
    leaders.carry_out(1, leaders.cores[1].revoke(7, True, ""))
    leaders.frozen = {5}  # It has all other votes, and will commit.
    leaders.run()
    assert all(
        core.voted and not core.in_force()
        for rank, core in enumerate(leaders.cores)
        if rank not in (5, 21, 22, 23, 24)
    )


def test_a_verdict_is_relayed_by_a_leader_that_has_already_fenced() -> None:
    leaders = Leaders(30)
    leaders.carry_out(1, leaders.cores[1].revoke(7, True, ""))
    leaders.carry_out(0, [SendPeers(7, pb.PeerFrame(fenced=pb.PeerFenced(quorum_id=7, condemned=["21"])))])
    leaders.run()
    assert [rank for rank, core in enumerate(leaders.cores) if not core.in_sync] == [21]


def test_a_busy_leaf_steps_aside_when_others_have_waited_for_the_grace_time() -> None:
    leaders = Leaders(30)
    leaders.carry_out(29, leaders.cores[29].rank_busy(0, pb.RankBusy(activity="saving"), 0))
    leaders.run(5_000)
    assert (29, "away") not in leaders.events
    leaders.post(absent=29)
    leaders.run(100)
    assert (29, "away") not in leaders.events
    leaf = leaders.cores[29]
    assert leaf.deadline_ms() <= leaders.now_ms + min(5_000, TIMEOUTS.timeout_ms // 4)
    leaders.carry_out(29, leaf.tick(leaf.deadline_ms()))
    assert (29, "away") in leaders.events


def test_a_windowed_leader_learns_immediately_how_many_peers_are_waiting() -> None:
    leaders = Leaders(30, windowed=True)
    leaders.post(absent=29)
    leaders.run(100)
    assert len(leaders.cores[29]._voting.attempt.heard.arrivals_ms) == 29


_heads = st.builds(pb.PeerHead, step=st.integers(0, 3))
_evidence = st.integers(1, 2).map(
    lambda n: [pb.RankEvidence(digests=[pb.SliceDigest(digest=n, slices=1)], names=["w"], parts=[n])]
)
_flags = {
    name: st.booleans()
    for name in ("stale", "finite", "abstains", "replaced", "fetch_failed", "inspects", "nonfinite_too_often")
}
_kinds = st.lists(
    st.fixed_dictionaries(_flags, optional={"fetching": _heads, "head": _heads, "evidence": _evidence}),
    min_size=1,
    max_size=3,
)


@settings(deadline=None)
@given(
    _kinds.flatmap(
        lambda kinds: st.lists(st.tuples(st.sampled_from(kinds), st.integers(0, 3)), min_size=1, max_size=12)
    )
)
def test_cohorts_give_the_same_decisions_as_their_blocks(members: list[tuple[dict, int]]) -> None:
    blocks = [
        pb.ControlBlock(
            **kind,
            weight=weight,
            scalars={str(rank % 3): rank},
            positions={str(rank): 1},
            reader_states=[pb.ReaderState(position=rank)],
        )
        for rank, (kind, weight) in enumerate(members)
    ]
    tallies = [tally.tally_of(block, rank) for rank, block in enumerate(blocks)]
    for rank in reversed(range(len(blocks))):
        tally.add(tallies[rank], tallies[2 * rank + 1 : 2 * rank + 3])
    cohorts, names = tally.blocks_of(tallies[0]), list(map(str, range(len(blocks))))
    summary = summarise(cohorts)
    assert len(cohorts) <= 6 and max(one.heaviest for one in cohorts) == max(one.weight for one in blocks)
    assert replace(
        summary, reader_states=tuple(sorted(summary.reader_states, key=lambda one: one.position))
    ) == summarise(blocks)
    assert (wrong_head(cohorts, Head()) is None) == (wrong_head(blocks, Head()) is None)
    assert replace(judge(for_verdict(cohorts), names), inspect=None) == replace(
        judge(blocks, names), inspect=None
    )
