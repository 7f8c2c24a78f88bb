"""The election through a Kubernetes Lease in virtual time: what it costs the API server, and how soon a standby takes over."""

from __future__ import annotations

import contextlib
import itertools
from dataclasses import replace

import pytest
from memory_registers import MemoryKeyValueStore

from lighthouse.common.deadlines import IDLE_LEASE_TERM_S, LEASE_TERM_S
from lighthouse.common.web_api import ApiError
from lighthouse.server.election import KEY, WATCH_EVERY_S, Candidate, Holder, Offer, read_claim

TRAINING = Offer("10.0.0.1:29510", 29511, LEASE_TERM_S)
IDLE = replace(TRAINING, term_s=IDLE_LEASE_TERM_S)
PACES = pytest.mark.parametrize("offer", [TRAINING, IDLE], ids=["training", "idle"])


class Election:
    """The Lighthouse "first" is active, and has been for a while."""

    def __init__(self, offer: Offer, standbys: int) -> None:
        self.kv_store = MemoryKeyValueStore()
        self.offer = offer
        self.now_s = 0.0
        self.is_alive = True
        self.is_reachable = True
        self.winners: list[str] = []
        self.standbys: dict[str, Candidate] = {}
        self._ticks = itertools.count()
        self.holder = Holder(self.kv_store, "first", lambda: self.now_s)
        self.holder.step(offer)
        for number in range(standbys):
            self.start(f"standby{number}")
        self.play(20)

    def start(self, name: str) -> None:
        self.standbys[name] = Candidate(self.kv_store, name, self.kv_store.get(KEY), lambda: self.now_s)

    def play(self, seconds: float) -> float:
        """Return after this time, or at a takeover, with the time that has passed."""
        began_s = self.now_s
        self.kv_store.reads = 0
        self.kv_store.writes = 0
        while self.now_s < began_s + seconds and not self.winners:
            self.now_s += WATCH_EVERY_S
            if self.is_alive and next(self._ticks) % 2:
                with contextlib.suppress(ApiError):
                    assert not self.holder.step(self.offer)
            for name, standby in self.standbys.items():
                self._step(name, standby)
        return self.now_s - began_s

    def _step(self, name: str, standby: Candidate) -> None:
        if self.is_alive and self.is_reachable:
            standby.note_answer()
        try:
            if standby.step():
                self.winners.append(name)
        except ApiError:
            standby.note_outage()


@pytest.mark.parametrize("standbys", [0, 1, 3])
@pytest.mark.parametrize(("offer", "reads"), [(TRAINING, 120), (IDLE, 20)], ids=["training", "idle"])
def test_healthy_lighthouses_write_nothing(offer: Offer, reads: int, standbys: int) -> None:
    election = Election(offer, standbys)
    election.play(60)
    assert not election.winners and election.kv_store.writes == 0
    assert election.kv_store.reads == reads + 5 * standbys


@PACES
def test_a_standby_that_cannot_reach_the_holder_leaves_it_alone(offer: Offer) -> None:
    election = Election(offer, 2)
    election.is_reachable = False
    election.play(600)
    assert not election.winners
    assert election.kv_store.writes / 10 <= (20 if offer is IDLE else 240)


@PACES
@pytest.mark.parametrize("phase", range(4))
def test_one_standby_takes_over_a_term_after_the_holders_death(offer: Offer, phase: int) -> None:
    election = Election(offer, 2)
    election.play(phase * WATCH_EVERY_S)
    election.is_alive = False
    assert offer.term_s <= election.play(60) <= offer.term_s * 13 / 12
    assert election.winners == ["standby0"] and election.holder.step(offer) == "standby0"


def test_the_short_term_applies_as_soon_as_a_group_connects() -> None:
    election = Election(IDLE, 1)
    election.offer = TRAINING
    election.play(0.25)
    assert election.kv_store.writes == 1
    election.is_alive = False
    assert election.play(60) <= 1.75


@PACES
def test_a_restarted_lighthouse_waits_for_one_term(offer: Offer) -> None:
    election = Election(offer, 0)
    election.is_alive = False
    election.start("second")
    assert offer.term_s <= election.play(60) <= offer.term_s * 13 / 12


@PACES
def test_a_released_claim_is_taken_at_once(offer: Offer) -> None:
    election = Election(offer, 1)
    election.is_alive = False
    election.holder.release()
    assert election.play(60) <= 0.25


def test_a_release_succeeds_although_a_standby_contests_the_claim_meanwhile() -> None:
    election = Election(TRAINING, 1)
    election.is_alive = False
    kv_store = election.kv_store

    def put_after_a_contest(*arguments: str) -> bool:
        del kv_store.put
        election.play(0.5)
        return kv_store.put(*arguments)

    kv_store.put = put_after_a_contest
    election.holder.release()
    assert kv_store.get(KEY)[0] == ""


@PACES
def test_an_outage_of_the_api_server_replaces_nobody(offer: Offer) -> None:
    election = Election(offer, 1)
    election.is_reachable = False  # A Lighthouse without its store reports that it does not serve.
    for seconds in (0.5, 1, 5, 60):
        election.kv_store.is_down = True
        election.play(seconds)
        election.kv_store.is_down = False
        election.play(30.125)
    assert not election.winners


def test_a_holder_of_0_6_0_is_replaced_only_when_its_renewals_stop() -> None:
    election = Election(TRAINING, 0)
    election.is_alive = False
    kv_store = election.kv_store
    election.start("new")
    for number in range(40):
        assert kv_store.put(KEY, f"old {number:08x}", kv_store.get(KEY)[1])
        election.play(0.25)
        assert not election.winners and kv_store.writes == 0
    assert election.play(60) <= 1.5


@pytest.mark.parametrize(
    "fields",
    [
        "{",
        "{}",
        '{"address": "no port", "http_port": 0, "term_s": 1, "is_contested": false}',
        '{"address": "a:1", "http_port": 70000, "term_s": 1, "is_contested": false}',
        '{"address": "a:1", "http_port": 0, "term_s": Infinity, "is_contested": false}',
    ],
)
@pytest.mark.parametrize("is_alive", [True, False])
def test_a_damaged_claim_is_repaired_or_taken_over(fields: str, is_alive: bool) -> None:
    election = Election(TRAINING, 1)
    election.is_alive = is_alive
    kv_store = election.kv_store
    kv_store.put(KEY, f"first {fields} leased", kv_store.get(KEY)[1])
    assert not read_claim(kv_store.get(KEY)[0]).offer.address
    election.play(30)
    assert election.winners == ([] if is_alive else ["standby0"])
    assert read_claim(kv_store.get(KEY)[0]).offer == (TRAINING if is_alive else Offer())
