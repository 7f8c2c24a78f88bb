"""The ranks' link tests and the Lighthouse's search, over the fake NCCL with links that stay broken."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import pytest
from torch.distributed import HashStore

from fake_cuda.control import APPEARANCES, broken_links, eventually
from fake_cuda.members import Make, Member, build, check_sum, checked_members
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.link_search import Finding, Groups, search
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.manager.control.link_tester import LinkTester
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
_test_ids = itertools.count(1)


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Make]:
    yield from checked_members(tmp_path, monkeypatch)


class Experiment:
    """A link test among the real ``LinkTester`` of each member. This class stands in for their leaders."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members
        self._cut_before = [one.fake["communicators_cut"] for one in members]
        self._failures: dict[int, str] = {}
        """What each member has reported, which is empty if it has passed."""
        self._has_started = threading.Event()
        timeouts = SharedTimeouts(Timeouts(timeout_ms=600_000))
        self._testers = [
            LinkTester(
                one.backend,
                partial(self._spec, one),
                timeouts,
                partial(self._on_report, rank),
                System(),
            )
            for rank, one in enumerate(members)
        ]
        test_id = next(_test_ids)
        for rank, tester in enumerate(self._testers):
            tester.start(pb.ConfigureCommand(quorum_id=test_id, replica_rank=rank))
        self._has_started.set()

    def _spec(self, member: Member, command: pb.ConfigureCommand, ended: threading.Event) -> CommunicatorSpec:
        member.settings.enter_thread()  # With host tensors, torch does not select the device.
        assert self._has_started.wait(60)
        return CommunicatorSpec(
            HashStore(),
            command.replica_rank,
            len(self._members),
            command.quorum_id,
            timeout_ms=600_000,
            cancelled=ended,
            end_process=member.fatal_messages.append,
        )

    def _on_report(self, rank: int, frame: pb.RankFrame) -> None:
        if frame.HasField("tested"):
            self._failures.setdefault(rank, frame.tested.failure)
            return
        frame.test_value.replica_rank = rank
        for tester in self._testers:
            tester.received(frame.test_value)

    def _is_stuck(self) -> bool:
        pairs = zip(self._members, self._cut_before, strict=True)
        return all(one.fake["communicators_cut"] > before for one, before in pairs)

    def has_passed(self, is_silent: bool) -> bool:
        """End the test at its first failure. If ``is_silent``, its time is up once every member's kernel is stuck."""
        eventually(
            lambda: (
                any([*self._failures.values()])
                or len(self._failures) == len(self._members)
                or (is_silent and self._is_stuck())
            ),
            60,
        )
        has_passed = [*self._failures.values()] == [""] * len(self._members)
        for thread in [thread for tester in self._testers for thread in tester.close()]:
            thread.join(60)
            assert not thread.is_alive(), "a link test has outlasted its end"
        return has_passed


def run_search(members: Sequence[Member], shows: str) -> tuple[Finding, list[dict[Groups, bool]]]:
    """Return what a first search finds, and the results of each round."""
    rounds: list[dict[Groups, bool]] = []
    searching = search(len(members), range(len(members)), (), is_thorough=False, attempt=0)
    planned = next(searching)
    try:
        while True:
            tests = {groups: Experiment([members[index] for index in groups]) for groups in planned}
            rounds.append({groups: test.has_passed(shows == "silence") for groups, test in tests.items()})
            planned = searching.send(rounds[-1])
    except StopIteration as end:
        return end.value, rounds


def gpus(members: Sequence[Member]) -> list[int]:
    return [one.device for one in members]


@pytest.mark.parametrize(
    ("shows", "nccl", "culprit"),
    list(zip(APPEARANCES, ("rccl-2.30.7", "rccl", "new", "rccl-2.30", "rccl"), (1, 0, 3, 2, 1), strict=True)),
)
def test_a_search_finds_a_dead_nic_however_it_shows(
    make: Make, tmp_path: Path, shows: str, nccl: str, culprit: int
) -> None:
    members = make(4, nccl, grace_ms=100)
    with broken_links(tmp_path, shows, [members[culprit].device]):
        finding, rounds = run_search(members, shows)
        build([members[index] for index in finding.kept])
    assert all(passed == (culprit not in groups) for results in rounds for groups, passed in results.items())
    assert list(finding.left_out) == [culprit] and finding.left_out[culprit].is_proven
    assert len(rounds) == 2


def test_a_search_keeps_the_larger_side_of_a_partition_and_blames_no_group(
    make: Make, tmp_path: Path
) -> None:
    members = make(5, "rccl-2.30.7", grace_ms=100)
    with broken_links(tmp_path, "neighbour", gpus(members[:2]), gpus(members[2:])):
        finding, _ = run_search(members, "neighbour")
    assert finding.kept == (2, 3, 4)
    assert not any(evidence.is_proven for evidence in finding.left_out.values())


def test_only_the_pair_whose_link_is_broken_fails(make: Make, tmp_path: Path) -> None:
    members = make(3, "rccl-2.30.7", grace_ms=100)
    with broken_links(tmp_path, "culprit", gpus(members[:1]), gpus(members[2:])):
        passed = [Experiment(pair).has_passed(False) for pair in itertools.combinations(members, 2)]
    assert passed == [True, False, True]


@pytest.mark.parametrize("nccl", ["new", "rccl"])
def test_a_failed_retest_leaves_the_running_communicator_alone(make: Make, tmp_path: Path, nccl: str) -> None:
    *running, suspect = make(3, nccl, grace_ms=100)
    build(running)
    with broken_links(tmp_path, "everywhere", [suspect.device]):
        assert not Experiment([running[0], suspect]).has_passed(False)
        eventually(lambda: running[0].fake["communicators"] == 1)
        check_sum(running)
    assert Experiment([running[0], suspect]).has_passed(False)
    eventually(lambda: running[0].fake["communicators"] == 1)
    check_sum(running)
