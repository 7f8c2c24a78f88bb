"""Which failures count as repeatable, and what follows from them."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.policy_driver import A, B, Policy, gone

from lighthouse.history.incarnation_health import IncarnationHealth
from torchft_plus.core.launch.policy.faults import StartFault, StepFault, fault_of_exit
from torchft_plus.core.launch.policy.groups import Phase
from torchft_plus.core.launch.policy.hangs import HangClocks, HangLimits, HangObservation
from torchft_plus.core.launch.policy.interface import HostLost, HostUp, Hung, Notice, Progressed, RankExited

BUG = StepFault(12, "KeyError")
TRAINS = IncarnationHealth(held_step=12, reached_step=12)


class Run(Policy):
    now_ms = 0
    gap_ms = 200_000

    def fail(self, names, *meanwhile, fault=BUG, injected=False, hangs=False):
        """Let these groups fail in turn, and return whether the run ends."""
        for name in names:
            exited = RankExited(name, 0, 1, False, injected, fault=fault)
            event = Hung(name, "", 0, injected, fault) if hangs else exited
            self.at(self.now_ms, event, replace(exited, rank=1), *meanwhile, gone(name))
            self.now_ms += self.gap_ms
            self.tick(self.now_ms)
        return self.is_stopping


def two_groups(**options):
    return Run((A, B), ranks=2, trained="ab", **options)


@pytest.mark.parametrize("hangs", [False, True])
def test_the_run_ends_when_the_last_group_has_failed_twice_also_under_a_new_launcher(hangs):
    first, second = two_groups(), two_groups()
    assert not first.fail("aaba", hangs=hangs)
    second.restore(first.save(-first.now_ms), 0, 0)
    assert second.fail("b", hangs=hangs)


@pytest.mark.parametrize("other", [{"injected": True}, {"fault": None}, {"fault": StepFault(7, "KeyError")}])
def test_other_failures_are_no_repetition(other):
    run = two_groups()
    assert not run.fail("aba") and not run.fail("b", **other)


def test_a_crash_that_a_lost_host_explains_is_no_repetition():
    run = two_groups()
    assert not run.fail("aba") and not run.fail("b", HostLost("host_b"))


@pytest.mark.parametrize("event", [Progressed(A), Notice("host_b", 600_000)])
def test_progress_or_a_preemption_keeps_the_run_going(event):
    run = two_groups()
    run.fail("aba")
    run.at(run.now_ms, event)
    assert not run.fail("b")


def retry(run, names, faults, for_ms):
    """Let each start of these groups fail at once, for so long. Return the delays between the starts."""
    end_ms = run.now_ms + for_ms
    delays_ms = []
    for fault in faults:
        for name in names:
            run.at(run.now_ms, RankExited(name, 0, 1, False, False, fault=fault), gone(name))
        if run.groups[names[0]].phase is not Phase.WAITING:
            break
        delays_ms.append(run.deadline_ms() - run.now_ms)
        run.now_ms = run.deadline_ms()
        run.tick(run.now_ms)
        if run.now_ms >= end_ms:
            break
    return delays_ms


@pytest.mark.parametrize("names", ["ab", "b"])
@pytest.mark.parametrize("later", [BUG, StepFault(0, "OSError"), StartFault("OSError", False), None])
def test_outages_pass_but_a_lasting_fault_is_not_retried_for_ever(names, later):
    run = two_groups(max_group_failures=12, max_run_failures=24)
    faults = [BUG, *[later] * 50]
    for _ in range(2):
        assert retry(run, names, faults, 170_000) == [0, 1875, 3750, 7500, 15_000, *[30_000] * 5]
        run.at(run.now_ms, *map(Progressed, names))
        assert run.is_calm() and run.groups[B].trains
    assert 180_000 <= sum(retry(run, names, faults, 900_000)) <= 210_000
    assert run.is_stopping if names == "ab" else run.groups[B].phase is Phase.GIVEN_UP


def test_a_group_that_still_repeats_lost_steps_after_an_outage_survives_a_lost_host():
    run = two_groups()
    retry(run, "ab", [BUG] * 50, 100_000)
    run.at(900_000, HostLost("host_b"), gone(B))
    assert run.groups[B].phase is Phase.WAITING


def test_faults_at_varying_steps_end_too_and_a_new_launcher_keeps_the_time():
    first, second = two_groups(), two_groups()
    faults = [BUG, StepFault(7, "KeyError")] * 50
    retry(first, "ab", faults, 100_000)
    second.restore(first.save(-first.now_ms), 0, 0)
    second.at(0, HostUp("host_a"), HostUp("host_b"))
    assert sum(retry(second, "ab", faults, 900_000)) == 90_000 and second.is_stopping


@pytest.mark.parametrize(("step", "options"), [(0, {}), (12, {"max_restarts": 2})])
def test_no_outage_is_awaited_before_the_first_step_or_with_fewer_restarts(step, options):
    run = two_groups(**options)
    assert retry(run, "ab", [StepFault(step, "KeyError")] * 9, 900_000) == [0] and run.is_stopping


def test_a_raised_max_restarts_is_respected():
    run = two_groups(max_restarts=5)
    assert not run.fail("ab" * 5) and run.fail("ab")


def test_the_only_group_tries_a_spare_host():
    run = Run((A,), ranks=2, trained="a", spares=("x", "y"))
    assert not run.fail("aaaa") and run.groups[A].host_names == ("x",)
    assert run.fail("a")


def test_a_refused_output_folder_is_not_blamed_on_the_host():
    run = two_groups(spares=("x",))
    assert not run.fail("bb", fault=StartFault("FileExistsError", refuses_output=True))
    assert (run.groups[B].phase, run.groups[B].host_names) == (Phase.GIVEN_UP, ("host_b",))


@pytest.mark.parametrize(
    ("statuses", "health", "counts"),
    [
        ([1], TRAINS, True),
        ([75, -11], TRAINS, True),
        ([75], replace(TRAINS, stuck_ranks=(1,), stuck_phase="compute"), True),
        ([75], replace(TRAINS, stuck_ranks=(1,), stuck_phase="silent"), False),
        ([75], TRAINS, False),
        ([1, -9], TRAINS, False),
        ([143], TRAINS, False),
        ([1], replace(TRAINS, held_step=None), False),
    ],
)
def test_only_the_programs_own_failures_count(statuses, health, counts):
    assert fault_of_exit(statuses, health, 12, "KeyError", []) == (BUG if counts else None)


@pytest.mark.parametrize(
    ("line", "refuses"),
    [
        ("ValueError: Output directory (out) already exists and is not empty.", True),
        ("    assert not os.listdir(out)", True),
        ("OSError: [Errno 98] Address already in use", False),
        ("FileNotFoundError: data does not exist", False),
    ],
)
def test_a_refusal_of_existing_output_is_recognised(line, refuses):
    assert fault_of_exit([1], IncarnationHealth(), 12, "", [line]) == StartFault("", refuses)
    assert fault_of_exit([1], IncarnationHealth(), 0, "", [line]) is None


@pytest.mark.parametrize(
    ("facts", "seconds"),
    [
        ({"failures": 1}, 200),
        ({"failures": 1, "is_computing": True}, 100),
        ({"own_timeout_ms": 15_000, "is_awaited": True, "failures": 1}, 15),
        ({"own_timeout_ms": 15_000}, 100),
        ({"own_timeout_ms": 15_000, "is_awaited": True, "is_working": True}, 150),
        ({"own_timeout_ms": 300_000}, 300),
    ],
    ids=["slow evaluation", "in a step", "others wait", "all ranks are slow", "busy", "patient script"],
)
def test_the_long_limit(facts, seconds):
    clocks = HangClocks(HangLimits(5_000, 100_000, 50_000))
    stuck = {A: HangObservation(0, is_suspect=True, holds_state=True, **facts)}
    assert next(second for second in range(400) if clocks.advance(stuck, False, 1000 * second)) == seconds
