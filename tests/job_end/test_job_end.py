"""The rules for the end of a job (docs/protocol.md), under drawn faults. ``end_world`` plays the runs and checks them."""

from __future__ import annotations

import inspect
import itertools
import random
import textwrap
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import pytest
from end_world import GRACE_S, PLACES, SCRIPTS, STEPS, Job, World
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture import providers
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test
from seeding import RANDOM_SEED

from lighthouse.core import board
from lighthouse.history.output import Output
from torchft_plus.launch.job_end import JobEnd
from torchft_plus.launch.policy.core import RestartPolicy
from torchft_plus.manager.job.meetings import Meetings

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
SEARCH = settings(max_examples=400 if RANDOM_SEED is None else 3_000, stateful_step_count=5)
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


@pytest.fixture(autouse=True)
def same_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hypothesis mixes in constants from the modules that are imported, which depend on the tests that ran before."""
    monkeypatch.setattr(providers.HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None)


def test_the_rules_hold() -> None:
    run_state_machine_as_test(EndOfJob, settings=SEARCH)


def test_a_group_that_joins_after_the_last_step_saves_the_model_and_names_what_may_be_missing() -> None:
    world = World(Job("plain", join_s=0, restart_s=12))
    world.traps += [("replica_0", "last step", "slow"), ("replica_0", "last step", "kill")]
    world.traps += [("replica_1", "load", "slow")]
    try:
        summary = world.run_to_end()
    finally:
        world.close()
    assert (summary.exit_code, world.disk) == (0, {"model"})
    assert any("whatever that code writes may be missing" in text for text in summary.reservations)


BROKEN = {
    "a restarted writer trains the last step again, and writes beside the group that took over": 1000002122,
    "the writer dies before its only save, and the other group has joined after the last step": 1000003892,
    "the launcher signals a writer after two kills at the last step": 1000004216,
    "a group waits for one that cannot hold its head after a total loss": 1000002565,
    "a restarted group waits for a writer that has finished": 1000004979,
}
"""Seeds of ``draw_run`` that break a rule. A random search can find these too."""


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a defect of the product or of this model")
@pytest.mark.parametrize("name", BROKEN)
def test_the_rules_hold_in_a_rare_run(name: str) -> None:
    machine = EndOfJob()
    try:
        machine.launch(draw_run(random.Random(BROKEN[name])))
    finally:
        machine.teardown()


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

    def plant(self, monkeypatch: pytest.MonkeyPatch) -> None:
        function = getattr(self.owner, self.function)
        source = textwrap.dedent(inspect.getsource(function))
        assert source.count(self.right) == 1, "the code has changed: plant the bug in its new form"
        made: dict[str, Any] = {}
        exec(source.replace(self.right, self.wrong), function.__globals__, made)
        monkeypatch.setattr(self.owner, self.function, made[self.function])

    def play(self) -> None:
        machine = EndOfJob()
        try:
            machine.launch((self.job, self.traps))
        finally:
            machine.teardown()


IN_VAIN = "nobody waits in vain"
SIGNALLED = "no healthy writer is signalled"
LOST = "a finished run has its output"
NO_GRACE = "all get the grace period"
BUGS = {
    "waits for a restarted writer that is behind": Bug(
        board,
        "_training",
        " and peer.position.progress.step >= head.step",
        "",
        IN_VAIN,
        Job("framework", skips_last_checkpoint=True),
        ((0, "last step", "kill"),),
    ),
    "waits for a restarted writer that has joined after the last step": Bug(
        board,
        "_training",
        "and peer.process not in joiners",
        "",
        IN_VAIN,
        Job("plain"),
        ((0, "last step", "kill"), (0, "fetch", "slow")),
    ),
    "waits for a restarted writer that trains again": Bug(
        board,
        "_training",
        " and continues_head",
        "",
        IN_VAIN,
        Job("framework", skips_last_checkpoint=True, join_s=0),
        ((0, "last step", "kill"),),
    ),
    "waits for a writer that has failed to start": Bug(
        Meetings,
        "_report_failed_start",
        "if failed:",
        "if False:",
        IN_VAIN,
        Job("framework", restart_s=12),
        ((0, "load", "refuse"), (1, "start", "slow")),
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
        "_end_training",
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
        ((0, "after the loop", "kill"), (1, "last step", "kill"), (0, "model", "slow")),
    ),
    "stops the other groups at once after a restart from the last step": Bug(
        RestartPolicy,
        "_end_training",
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
        Meetings,
        "_adopt",
        " and not is_late",
        "",
        LOST,
        Job("own_code"),
        ((0, "checkpoint", "kill"),),
    ),
    "waits for a writer that has passed the barrier and ended": Bug(
        board.Board,
        "_writer_has_passed",
        "return True",
        "pass",
        IN_VAIN,
        Job("framework", resumes_from=STEPS),
        ((0, "load", "slow"),),
    ),
    "lets a first group that has restarted from the last step write beside the others": Bug(
        Meetings,
        "yield_to_holders",
        "answer.verdict is Verdict.RELIEVED",
        "False",
        "one group writes at a time",
        Job("plain"),
        ((0, "after the loop", "kill"), (0, "model", "slow"), (1, "model", "slow")),
    ),
    "waits for the dead writer of a run with no step left": Bug(
        Meetings,
        "note_finished",
        "self._role.head is None",
        "False",
        "no script waits until",
        Job("framework_with_last_barrier", resumes_from=STEPS),
        ((0, "model", "kill"),),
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
