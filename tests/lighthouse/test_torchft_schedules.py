"""The adapter for torchft's managers under arbitrary schedules."""

from __future__ import annotations

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule
from torchft_driver import Question, TorchftDriver

from lighthouse.torchft.interface import NO_STEP, Refusal

NAMES = "abcd"
names = st.sampled_from(NAMES)


class Schedule(RuleBasedStateMachine):
    """Replicas request quorums, send heartbeats, die, restart under new names, freeze and cancel calls.

    The Lighthouse restarts too. The driver checks every answer, and ``teardown`` checks that all live replicas
    are answered together once the faults end.
    """

    @initialize(min_replicas=st.sampled_from([1, 2]), join_ms=st.sampled_from([500, 10_000]))
    def begin(self, min_replicas: int, join_ms: int) -> None:
        self.driver = TorchftDriver(min_replicas, join_timeout_ms=join_ms)
        self.lives = dict.fromkeys(NAMES, 1)
        self.steps = dict.fromkeys(NAMES, 0)
        self.open: dict[str, Question] = {}

    def name(self, replica: str) -> str:
        return f"{replica}{self.lives[replica]}"

    def take_answers(self) -> None:
        for replica, question in list(self.open.items()):
            if not question.open:
                del self.open[replica]
                if isinstance(question.outcome, Refusal):
                    continue
                newest = max(question.steps, default=0)
                if not question.withdrawn:
                    self.steps[replica] = newest + 1

    @rule(replica=names, failures=st.sampled_from([0, 0, 0, 1]), shrink=st.sampled_from([False, False, True]))
    def ask(self, replica: str, failures: int, shrink: bool) -> None:
        self.take_answers()
        if replica not in self.open:
            self.open[replica] = self.driver.ask(
                self.name(replica), self.steps[replica], failures=failures, shrink=shrink
            )
        self.take_answers()

    @rule()
    def ask_all(self) -> None:
        for replica in NAMES:
            self.ask(replica, 0, False)

    @rule(replica=names)
    def split(self, replica: str) -> None:
        """Only some of the replica's ranks heal, so they are at different steps and cannot commit."""
        self.take_answers()
        self.steps[replica] = NO_STEP
        self.ask(replica, 1, False)

    @rule(replica=names)
    def give_up(self, replica: str) -> None:
        if replica in self.open:
            self.driver.withdraw(self.open.pop(replica))

    def shrinking(self) -> list[str]:
        """Replicas with an open ``shrink_only`` call. As in torchft, too few members may remain until it ends."""
        return [replica for replica, question in self.open.items() if question.participant.shrink_only]

    @rule(replica=names, again=st.booleans())
    def die(self, replica: str, again: bool) -> None:
        self.open.pop(replica, None)
        self.driver.die(self.name(replica))
        self.lives[replica] += 1
        self.steps[replica] = 0
        if again:
            self.driver.heartbeat(self.name(replica))

    @rule(replica=names)
    def blink(self, replica: str) -> None:
        """Break the replica's connections without ending its process."""
        self.open.pop(replica, None)
        self.driver.die(self.name(replica))

    @rule(
        ms=st.sampled_from([1, 200, 400, 3_000, 6_000]),
        beating=st.sampled_from(["", "a", "ab", "bcd", "abcd"]),
    )
    def wait(self, ms: int, beating: str) -> None:
        self.driver.wait(ms, " ".join(map(self.name, beating)))
        self.take_answers()

    @rule(lost_store=st.booleans())
    def restart(self, lost_store: bool) -> None:
        self.driver.now_ms += 2
        self.open.clear()
        self.driver.start(lost_store=lost_store)
        self.driver.answers.clear()

    def teardown(self) -> None:
        if not hasattr(self, "driver"):
            return
        everybody = " ".join(map(self.name, NAMES))
        for replica in self.shrinking():
            self.give_up(replica)
        for _ in range(12):
            self.ask_all()
            self.driver.wait(700, everybody)
            self.take_answers()
        last = self.driver.answers[-1]
        assert [p.replica_id for p in last.participants] == everybody.split(), self.driver.core.view(0).story[
            -20:
        ]


def test_a_replica_that_was_stalled_and_silent_can_rejoin() -> None:
    """The adapter forgot b but the core did not, so b's request looked stale and b was never readmitted."""
    schedule = Schedule()
    schedule.begin(min_replicas=1, join_ms=500)
    schedule.ask("b", 0, False)
    schedule.ask_all()
    schedule.ask_all()
    schedule.wait(6_000, "")
    schedule.die("a", False)
    schedule.die("b", False)
    schedule.ask("a", 0, False)
    schedule.ask_all()
    schedule.ask("a", 0, False)
    schedule.wait(6_000, "")
    schedule.teardown()


def test_too_few_members_with_shrink_only_wait_until_their_call_ends() -> None:
    schedule = Schedule()
    schedule.begin(min_replicas=2, join_ms=500)
    schedule.ask_all()
    schedule.die("a", False)
    schedule.ask("b", 0, True)
    answers = len(schedule.driver.answers)
    schedule.ask_all()
    schedule.wait(6_000, "abcd")
    assert len(schedule.driver.answers) == answers
    schedule.teardown()


TestSchedule = Schedule.TestCase
TestSchedule.settings = settings(
    max_examples=30,
    stateful_step_count=30,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.filter_too_much],
)
