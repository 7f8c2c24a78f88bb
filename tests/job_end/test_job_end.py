"""The rules for the end of a job (docs/protocol.md), under drawn faults. ``end_world`` plays the runs and checks them."""

from __future__ import annotations

import inspect
import itertools
import random
import textwrap
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import pytest
from end_world import GRACE_S, LIMITS, PLACES, SCRIPTS, STEPS, Job, World
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from support.seeding import RANDOM_SEED

from lighthouse.core import barrier_service
from lighthouse.core.finishing_groups import FinishingGroups
from lighthouse.history.output import Output
from torchft_plus.core.launch.job_end import JobEnd
from torchft_plus.core.launch.policy.restart_policy import RestartPolicy
from torchft_plus.core.manager.job.peers.barriers import Barriers

JOBS = [
    Job(*values)
    for values in itertools.product(
        SCRIPTS, (2, 3, 2, 1), (0, 1, STEPS), (False, True), (False, True), (3, 0), (0, 0, 12)
    )
]
GROUPS = st.sampled_from([0, 1, 0, 2])
"""Most often the first writer."""
FAILURES = [(place, "kill") for place in PLACES] + [
    ("checkpoint", "fail"),
    ("model", "fail"),
    ("load", "refuse"),
]
TRAPS = st.sampled_from(FAILURES + [(place, "slow") for place in PLACES])
SEARCH = settings(max_examples=200 if RANDOM_SEED is None else 800, stateful_step_count=5)
MOST_EXCUSED = 0.01
"""The share of drawn runs that may finish without some of their output, and say so in a reservation."""
Trap = tuple[int, str, str]


def draw_run(rng: random.Random) -> tuple[Job, list[Trap]]:
    """Return a job and its first traps. Hypothesis's own draws repeat each other too often to combine three rare ones."""
    job = rng.choice(JOBS)
    traps = [
        (group, *rng.choice(FAILURES))
        for group in range(job.groups)
        if rng.random() < (0.4 if group else 0.9)
    ]
    traps += [(group, place, "slow") for group in range(job.groups) for place in PLACES if rng.random() < 0.2]
    return job, traps


class EndOfJob(RuleBasedStateMachine):
    world: World | None = None

    @initialize(run=st.randoms(use_true_random=True).map(draw_run))
    def launch(self, run: tuple[Job, Iterable[Trap]]) -> None:
        job, traps = run
        self.world = World(job)
        for group, place, what in traps:
            self.set_trap(group, (place, what))

    @rule(group=GROUPS, trap=TRAPS)
    def set_trap(self, group: int, trap: tuple[str, str]) -> None:
        """The next time that the group gets to a place in its script, it is killed, is slow, or meets an error."""
        self.world.traps.append((self._name(group), *trap))

    @rule(seconds=st.sampled_from([1, 2, 3, 5]))
    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            if not self.world.has_ended:
                self.world.tick()

    @rule(group=GROUPS)
    def delay_events(self, group: int) -> None:
        """A host's reports come late. The launcher has heard of the group's steps, and hears again within the grace period."""
        launcher, name = self.world.launcher, self._name(group)
        replica = launcher.history.progress.replicas.get(name)
        if replica is not None and replica.committed and launcher.silent_until_s[name] < self.world.now_s:
            launcher.silent_until_s[name] = self.world.now_s + GRACE_S - 2

    @rule(seconds=st.sampled_from([1, 4, 12]))
    def replace_launcher(self, seconds: int) -> None:
        self.world.launcher.absent_until_s = self.world.now_s + seconds

    @rule()
    def restart_lighthouse(self) -> None:
        self.world.restart_lighthouse()

    def teardown(self) -> None:
        if self.world is not None:
            try:
                if self.world.is_intact:
                    self.world.run_to_end()
            finally:
                self.world.close()

    def _name(self, group: int) -> str:
        return self.world.job.names[group % self.world.job.groups]


def play(job: Job, traps: Iterable[Trap], *rules: Callable[[EndOfJob], None]) -> None:
    machine = EndOfJob()
    try:
        machine.launch((job, traps))
        for apply in rules:
            apply(machine)
    finally:
        machine.teardown()


@pytest.fixture(autouse=True)
def same_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hypothesis mixes in constants from the modules that are imported, which depend on the tests that ran before."""
    monkeypatch.setattr(providers.HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)


@pytest.mark.slow
def test_the_rules_hold() -> None:
    excused: list[bool] = []

    class Counted(EndOfJob):
        def teardown(self) -> None:
            super().teardown()
            if self.world is not None and self.world.has_ended:
                excused.append(self.world.is_excused)

    run_state_machine_as_test(Counted, settings=SEARCH)
    assert sum(excused) <= MOST_EXCUSED * len(excused), "a reservation is no substitute for the output"


def test_a_group_that_joins_after_the_last_step_saves_the_model_and_names_what_may_be_missing() -> None:
    world = World(Job("plain", join_s=0, restart_s=12))
    world.traps += [("replica_0", "last step", "slow"), ("replica_0", "last step", "kill")]
    world.traps += [("replica_1", "load", "slow")]
    try:
        summary = world.run_to_end()
    finally:
        world.close()
    assert (summary.exit_code, world.disk) == (0, {"model"})
    assert "incomplete_takeover" in [one.code for one in summary.coded_reservations]


def test_a_launcher_that_adopts_the_run_does_not_restart_a_group_that_has_completed() -> None:
    world = World(Job("own_code"))
    world.traps += [("replica_0", "model", "slow"), ("replica_1", "exit", "kill")]
    try:
        while world.traps[1:]:
            world.tick()
        world.tick()
        world.launcher.absent_until_s = world.now_s + 1
        summary = world.run_to_end()
    finally:
        world.close()
    assert (summary.exit_code, world.launcher.current["replica_1"].number) == (0, 1)


def test_the_others_train_without_a_first_group_that_is_given_up_before_the_first_step() -> None:
    world = World(Job("framework"))
    world.traps += [("replica_0", "start", "kill")] * (LIMITS.restarts.max_restarts + 1)
    try:
        summary = world.run_to_end()
    finally:
        world.close()
    assert (summary.abandoned, world.disk) == ("replica_0", {"checkpoint", "model"})
    assert "barrier_skipped" in [one.code for one in summary.coded_reservations]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_rules_hold_in_many_drawn_runs() -> None:
    """Some runs need four or five rare traps together, which the search above seldom finds."""
    for number in range(1_000):
        seed = f"{RANDOM_SEED} {number}"
        try:
            play(*draw_run(random.Random(seed)))
        except AssertionError as error:
            error.add_note(f"in {draw_run(random.Random(seed))}")
            raise


# --- planted bugs -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Bug:
    """Replaces ``right`` with ``wrong`` in a function. A run of ``job`` with these ``traps`` then breaks ``rule``."""

    owner: Any
    function: str
    right: str
    wrong: str
    rule: str
    job: Job
    traps: tuple[Trap, ...]
    rules: tuple[Callable[[EndOfJob], None], ...] = ()

    def plant(self, monkeypatch: pytest.MonkeyPatch) -> None:
        function = getattr(self.owner, self.function)
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(self.right) == 1, "the code has changed: plant the bug in its new form"
        made: dict[str, Any] = {}
        exec(source.replace(self.right, self.wrong), function.__globals__, made)
        monkeypatch.setattr(self.owner, self.function, made[self.function])

    def play(self) -> None:
        play(self.job, self.traps, *self.rules)


IN_VAIN = "nobody waits in vain"
SIGNALLED = "no healthy writer is signalled"
LOST = "a finished run has its output"
TWO_WRITERS = "one group writes at a time"
NO_GRACE = "all get the grace period"
BUGS = {
    "waits for a restarted writer that is behind": Bug(
        barrier_service,
        "_training_steps",
        " and peer.position.progress.step >= head.step",
        "",
        IN_VAIN,
        Job("framework", skips_last_checkpoint=True),
        ((0, "last step", "kill"),),
    ),
    "waits for a restarted writer that has joined after the last step": Bug(
        barrier_service,
        "_training_steps",
        "and peer.process not in joiners",
        "",
        IN_VAIN,
        Job("plain"),
        ((0, "last step", "kill"), (0, "fetch", "slow")),
    ),
    "waits for a writer that has failed to start": Bug(
        Barriers,
        "_report_failed_start",
        "if failed:",
        "if False:",
        IN_VAIN,
        Job("framework", restart_s=12),
        ((0, "load", "refuse"), (1, "start", "slow")),
    ),
    "waits for a writer that has been given up": Bug(
        barrier_service.BarrierService,
        "_before_first_step",
        " or has_ended",
        "",
        IN_VAIN,
        Job("framework"),
        ((0, "start", "kill"),) * (LIMITS.restarts.max_restarts + 1),
    ),
    "does not wait for the writer of a run with no step left": Bug(
        Output,
        "_ended",
        'elif event.integer("step"):',
        "elif False:",
        SIGNALLED,
        Job("plain", resumes_from=STEPS),
        ((0, "start", "slow"),),
    ),
    "stops the other groups of a run with no step left at once": Bug(
        RestartPolicy,
        "_wind_down",
        " or took_no_step",
        "",
        NO_GRACE,
        Job("plain", resumes_from=STEPS),
        ((1, "start", "slow"),),
    ),
    "does not wait for the writer after a restart from the last step": Bug(
        Output,
        "_ended",
        'elif event.integer("step"):',
        'elif event.integer("step") and not self._has_begun:',
        SIGNALLED,
        Job("plain"),
        ((0, "after the loop", "kill"), (1, "after the loop", "kill"), (0, "model", "slow")),
    ),
    "stops the other groups at once after a restart from the last step": Bug(
        RestartPolicy,
        "_wind_down",
        "group.incarnation.progressed",
        "group.has_trained",
        NO_GRACE,
        Job("plain"),
        ((0, "after the loop", "kill"), (1, "last step", "kill"), (1, "after the loop", "slow")),
    ),
    "trusts a restarted writer that has written nothing": Bug(
        JobEnd,
        "_has_written",
        "and not self._history.record.output.has_declined",
        "and str",
        LOST,
        Job("own_code", skips_last_checkpoint=True),
        ((0, "model", "kill"), (1, "after the loop", "slow")),
    ),
    "calls a takeover in shutdown complete": Bug(
        Barriers,
        "_adopt",
        " and not is_late",
        "",
        LOST,
        Job("own_code"),
        ((0, "checkpoint", "kill"),),
    ),
    "waits for a writer that has passed the barrier and ended": Bug(
        barrier_service.BarrierService,
        "_writer_has_passed",
        "return True",
        "pass",
        IN_VAIN,
        Job("framework", resumes_from=STEPS),
        ((0, "load", "slow"),),
    ),
    "lets a first group that has restarted from the last step write beside the others": Bug(
        Barriers,
        "yield_to_holders",
        "answer.verdict is BarrierAction.RELIEVED",
        "False",
        TWO_WRITERS,
        Job("plain"),
        ((0, "start", "slow"), (0, "earlier checkpoint", "kill"), (1, "model", "slow")),
    ),
    "waits for the dead writer of a run with no step left": Bug(
        Barriers,
        "note_finished",
        'self._marks[FINISHED] = "reached"',
        "pass",
        "no script waits until",
        Job("framework_with_last_barrier", resumes_from=STEPS),
        ((0, "model", "kill"),),
    ),
    "forgets the dead writer of a run with no step left when the Lighthouse restarts": Bug(
        barrier_service.BarrierService,
        "report",
        "WRITER_SEEN in report.reached",
        "False",
        "no script waits until",
        Job("framework_with_last_barrier", resumes_from=STEPS),
        ((0, "model", "kill"),),
        (lambda run: run.wait(5), EndOfJob.restart_lighthouse),
    ),
    "lets a late group train again while the writer saves": Bug(
        FinishingGroups,
        "awaited",
        "if not asking:",
        "if True:",
        TWO_WRITERS,
        Job("framework_with_last_barrier", groups=3, resumes_from=1, skips_last_checkpoint=True, join_s=0),
        ((0, "last step", "kill"), (0, "model", "slow"), (1, "start", "slow"), (2, "load", "slow")),
    ),
    "lets a late group train again while the first saves from the last checkpoint": Bug(
        Barriers,
        "yield_to_holders",
        'self._marks[NO_STEP_LEFT.format(step=loaded.step)] = "reached"',
        "pass",
        TWO_WRITERS,
        Job("plain", resumes_from=1, join_s=3),
        ((0, "after the loop", "kill"), (0, "model", "slow"), (1, "load", "slow")),
    ),
    "lets a late joiner take over while the first group saves from the last checkpoint": Bug(
        barrier_service.BarrierService,
        "_resumed_writers",
        "connection.report.finished_step == waiting.head.step",
        "False",
        TWO_WRITERS,
        Job("framework_with_last_barrier", join_s=0),
        (
            (0, "checkpoint", "slow"),
            (0, "after the loop", "kill"),
            (0, "model", "slow"),
            (1, "start", "slow"),
            (1, "after the loop", "slow"),
        ),
    ),
    "stops a writer that has trained again and completes together with another group": Bug(
        JobEnd,
        "poll",
        "return at_end +",
        "return [one for one in at_end if (one.replica_id, Stage.COMPLETED) not in changed] +",
        SIGNALLED,
        Job("framework_with_own_code", skips_last_checkpoint=True),
        ((0, "load", "slow"), (1, "last step", "kill"), (1, "model", "slow")),
    ),
    "waits in a first barrier for a writer that has finished": Bug(
        barrier_service.BarrierService,
        "report",
        "self._release_late_groups(at_head)",
        "pass",
        IN_VAIN,
        Job("framework", resumes_from=1),
        (
            (0, "checkpoint", "kill"),
            (0, "after the loop", "slow"),
            (1, "start", "slow"),
            (1, "after the loop", "kill"),
        ),
    ),
    "trusts a group that has joined after the last step": Bug(
        Output,
        "has_arrived_late",
        "group in self._arrivals",
        "False",
        LOST,
        Job("titan", join_s=0),
        ((0, "last step", "kill"), (0, "last step", "slow"), (1, "start", "slow")),
    ),
    "trusts a group that was still catching up in the last step": Bug(
        Output,
        "_committed",
        "is Arrival.HAS_STATE",
        "is not None",
        LOST,
        Job("titan", join_s=0),
        (
            (0, "earlier checkpoint", "slow"),
            (0, "last step", "kill"),
            (0, "last step", "slow"),
            (1, "start", "slow"),
            (1, "fetch", "slow"),
        ),
    ),
    "has no reservation for a writer that has joined after the last step": Bug(
        Output,
        "_ended",
        "writer in self._arrivals",
        "False",
        LOST,
        Job("plain", groups=3),
        (
            (0, "last step", "kill"),
            (0, "last step", "slow"),
            (1, "start", "slow"),
            (1, "after the loop", "slow"),
            (2, "load", "slow"),
            (2, "fetch", "slow"),
        ),
    ),
    "keeps the claim of a dead group when a script has resumed from the last step": Bug(
        Output,
        "_ended",
        "self._named in self._failed",
        "False",
        SIGNALLED,
        Job("framework_with_own_code", groups=3, resumes_from=1, join_s=0, restart_s=12),
        (
            (0, "start", "slow"),
            (0, "last step", "kill"),
            (0, "after the loop", "slow"),
            (1, "last step", "slow"),
            (1, "after the loop", "kill"),
            (2, "after the loop", "slow"),
            (2, "after the loop", "kill"),
        ),
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_the_rules_hold_in_the_run_that_shows_a_bug(name: str) -> None:
    BUGS[name].play()


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_breaks_its_rule(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    bug.plant(monkeypatch)
    with pytest.raises(AssertionError, match=bug.rule):
        bug.play()
