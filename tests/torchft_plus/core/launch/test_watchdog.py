"""The watchdog: its rules on a virtual clock, and the launcher with processes that really hang."""

from __future__ import annotations

import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from subprocess import PIPE, Popen
from unittest.mock import Mock

import pytest
from support.launching import Launched, eventually, scripted
from support.policy_driver import A, B, Policy, gone, start

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable
from lighthouse.common.security import Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.history.event import Event
from lighthouse.history.incarnation_health import IncarnationHealth
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.clock import LoopClock
from torchft_plus.core.launch.host import activity
from torchft_plus.core.launch.own_lighthouse import lighthouse_probe
from torchft_plus.core.launch.policy.hangs import HangClocks, HangLimits, HangObservation
from torchft_plus.core.launch.policy.interface import Emit, Hung, Kill
from torchft_plus.core.launch.watch.watchdog import MOVED_BYTES, hang_limits

LIMITS = HangLimits(evicted_ms=60_000, hang_ms=3_600_000, busy_ms=1_800_000)
HEALTHY = HangObservation(0, holds_state=True)
STUCK = replace(HEALTHY, is_suspect=True)
EVICTED = replace(STUCK, is_out=True)
JOINER = HangObservation(0)


def killed_after_s(
    observation: HangObservation, other: HangObservation, limits: HangLimits = LIMITS, moves_until_s: int = 0
) -> int | None:
    clocks = HangClocks(limits)
    for second in range(8_000):
        both = {"a": replace(observation, progress_count=min(second, moves_until_s)), "b": other}
        if any(one.incarnation == "a" for one in clocks.advance(both, False, 1000 * second)):
            return second
    return None


@pytest.mark.parametrize(
    ("observation", "other", "seconds"),
    [
        (EVICTED, HEALTHY, 60),
        (replace(EVICTED, failures=2), HEALTHY, 240),
        (replace(EVICTED, is_working=True), HEALTHY, 1_860),
        (EVICTED, JOINER, 3_600),
        (EVICTED, STUCK, 3_600),
        (STUCK, STUCK, 3_600),
        (STUCK, HEALTHY, 3_600),
        (replace(HEALTHY, is_working=True), STUCK, 5_400),
        (HEALTHY, EVICTED, None),
        (replace(EVICTED, step=5), replace(HEALTHY, step=4), 3_600),
        (EVICTED, replace(HEALTHY, is_unconfirmed=True), 3_600),
        (EVICTED, replace(HEALTHY, is_working=True), 3_600),
    ],
    ids=[
        "evicted",
        "evicted for the third time in a row",
        "evicted while busy",
        "the only holder",
        "the other holder is stuck",
        "all are stuck",
        "still in the quorum",
        "busy for ever",
        "only quiet",
        "the other is behind",
        "the other may be paused too",
        "the other stands still in a save",
    ],
)
def test_a_group_is_killed_at_the_limit_that_applies_to_it(
    observation: HangObservation, other: HangObservation, seconds: int | None
) -> None:
    assert killed_after_s(observation, other) == seconds


def test_progress_restarts_the_time_and_0_turns_a_limit_off() -> None:
    assert killed_after_s(EVICTED, HEALTHY, moves_until_s=500) == 560
    assert killed_after_s(EVICTED, HEALTHY, HangLimits(0, 0, 1)) is None


def test_a_pause_of_the_launcher_is_not_counted() -> None:
    clocks = HangClocks(LIMITS)
    assert [clocks.advance({"a": EVICTED, "b": HEALTHY}, False, now_ms) for now_ms in (0, 10**8)] == [[], []]


def test_groups_that_pause_together_get_the_whole_short_limit_afterwards() -> None:
    clocks = HangClocks(LIMITS)
    others = [HEALTHY] * 15 + [STUCK] * 135 + [HEALTHY] * 60
    overruns = [clocks.advance({"a": EVICTED, "b": other}, False, 1000 * s) for s, other in enumerate(others)]
    assert overruns[-1] and not any(overruns[:-1])


def test_the_clock_stands_still_with_its_loop_for_all_threads() -> None:
    monotonic = Mock(return_value=100.0)
    clock = LoopClock(monotonic)
    monotonic.return_value = 250.0
    assert clock.now_s() == clock.tick() == 100.5
    monotonic.return_value = 250.25
    assert (clock.tick(), clock.paused_s) == (100.75, 149.5)


def test_a_group_holds_no_state_while_it_catches_up() -> None:
    health, held = IncarnationHealth(), []
    for step, kind in enumerate(["commit", "catching_up", "commit", "in_sync", "commit"], 1):
        health.of_group(Event("a", 0, 0.0, kind, fields={"step": step, "contributed": step == 1}))
        held.append(health.held_step)
    assert held == [1, None, None, 4, 5]


@pytest.mark.parametrize(
    ("work", "is_progress"),
    [
        ("pool.submit(os.read, zero, 500_000).result()", False),
        ("pool.submit(os.read, zero, 5_000_000).result()", True),
        ("pool.submit(os.write, zero, bytes(20_000)).result()", True),
        ("os.read(zero, 20_000)", True),
        ("forks.submit(skim).result()", True),
    ],
    ids=["a metrics thread", "a loading thread", "a slow save", "the training thread", "a loader worker"],
)
def test_small_reads_in_the_background_are_no_progress(work: str, is_progress: bool) -> None:
    code = f"""
import concurrent.futures, multiprocessing, os, sys
pool, zero = concurrent.futures.ThreadPoolExecutor(), os.open("/dev/zero", os.O_RDWR)
def skim(): os.read(zero, 20_000)
forks = concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("fork"))
for _ in sys.stdin: {work}; print(flush=True)"""
    moved = []
    with Popen(
        [sys.executable, "-c", code], bufsize=0, stdin=PIPE, stdout=PIPE, start_new_session=True
    ) as rank:
        for _ in range(2):
            rank.stdin.write(b"\n")
            rank.stdout.readline()
            moved.append(activity.measure([rank.pid], []).moved_bytes)
    assert (moved[1] - moved[0] >= MOVED_BYTES) == is_progress


@pytest.mark.parametrize("has_left", [False, True])
def test_moving_again_ends_an_eviction_but_not_a_departure(has_left: bool) -> None:
    health = IncarnationHealth()
    health.of_lighthouse(Event("lighthouse", 0, 0.0, "lost"))
    health.of_group(Event("a", 0, 0.0, "left" if has_left else "revoked"))
    assert health.is_out
    health.of_lighthouse(Event("lighthouse", 0, 0.0, "resumed"))
    assert health.is_out == has_left


def test_the_hang_limits_have_the_expected_defaults(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text("[fault_tolerance]\nenable = true\n[launch]\ncommand = ['true']")
    assert hang_limits(RunFile.load(tmp_path / "run.toml", [])) == LIMITS


def test_a_hung_group_is_restarted_like_one_that_died() -> None:
    policy = Policy((A, B), trained="ab")
    killing = Emit("killing", {"replica_id": A, "cause": "hung", "reason": "it hangs"})
    assert policy.at(1, Hung(A, "it hangs"), Hung(A, "it hangs"), gone(A)) == [killing, Kill(A)]
    assert policy.next_at(1) == [start(A)] and policy.groups[A].failures == 1


def pausing(pause: str) -> str:
    """Return code with which replica_1 pauses in its first incarnation, while replica_0 waits for its last step."""
    return f"if (GROUP, LIFE, step) == (1, 1, 2): {pause}"


EVICT = "emit('overdue', ranks=[0]); wait(lambda: seen('replica_0.0', 'quorum'))"
GO_ON = "\nif (GROUP, step) == (0, 2): keep_moving(); emit('quorum', quorum_id=2, members=['replica_0'], in_sync=True)"
WRITE = "[(Path('data').write_bytes(bytes(50_000)), time.sleep(0.1)) for _ in range(55)]"


@pytest.mark.variants(ci=2, long=2)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("pause", "is_killed"),
    [
        (f"{EVICT}; time.sleep(50)", True),
        (f"{EVICT}; {WRITE}; {WRITE}", False),
        (f"{EVICT}; [(print('x' * 50_000), time.sleep(0.1)) for _ in range(500)]", True),
        ("emit('left'); time.sleep(50)", True),
        (f"{EVICT}; emit('busy', activity='saving'); os.kill(os.getpid(), signal.SIGSTOP)", True),
        (f"{EVICT}; emit('busy', activity='saving'); time.sleep(9)", False),
    ],
    ids=["hangs", "writes", "only prints", "has left", "frozen while busy", "busy"],
)
def test_an_evicted_group_is_restarted_unless_it_makes_progress(
    tmp_path: Path, pause: str, is_killed: bool
) -> None:
    run = scripted(tmp_path, f"evicted_timeout_s = {1 if is_killed else 8}", STEP=pausing(pause) + GO_ON)
    status, output = run.finish()
    assert status == 0 and len(run.events("spawn")) == 2 + is_killed, output
    whats = [failure["what"] for failure in run.summary()["failures"]]
    assert any("replica_1 hung and was killed" in what for what in whats) == is_killed, output


@pytest.mark.slow
def test_a_save_that_hangs_while_the_others_continue_gets_the_short_limit(tmp_path: Path) -> None:
    step = pausing("emit('busy', activity='saving'); time.sleep(50)") + GO_ON
    limits = "timeout_ms = 4000\nbusy_timeout_ms = 4000"
    run = scripted(tmp_path, "evicted_timeout_s = 1\nhang_timeout_s = 40", fault_tolerance=limits, STEP=step)
    status, output = run.finish()
    assert status == 0 and "(launch.evicted_timeout_s plus busy_timeout_ms)" in output, output


@pytest.mark.slow
def test_if_all_groups_hang_the_launcher_warns_and_restarts_them_at_the_longer_limit(tmp_path: Path) -> None:
    step = "if (LIFE, step) == (1, 2): emit('overdue', ranks=[0]); time.sleep(50)"
    run = scripted(tmp_path, "evicted_timeout_s = 0.1\nhang_timeout_s = 6", STEP=step)
    status, output = run.finish()
    assert status == 0 and [one["cause"] for one in run.events("killing")] == ["hung", "hung"], output
    assert "WARNING: No group that holds the state is making progress after step 2" in output
    assert output.count("(launch.hang_timeout_s)") >= 2


def before_the_manager(tmp_path: Path, code: str) -> Launched:
    """Launch two groups that run ``code`` before they log their start. Their limit without progress is 7 s."""
    limits = "timeout_ms = 1000\nbusy_timeout_ms = 1000"
    return scripted(tmp_path, "hang_timeout_s = 6", fault_tolerance=limits, BEFORE=code)


@pytest.mark.slow
def test_a_hang_before_the_first_manager_is_reported_and_restarted(tmp_path: Path) -> None:
    run = before_the_manager(tmp_path, "if GROUP == 1 and not seen('launcher', 'killing'): time.sleep(50)")
    status, output = run.finish()
    assert status == 0 and "WARNING: No Manager in replica_1, and no data was read" in output, output
    assert "the start makes no progress: " in output and run.events("stacks")[0]["replica_id"] == "replica_1"
    assert "replica_1 is killed: it has created no Manager, and has made no progress for 7 s" in output


@pytest.mark.slow
@pytest.mark.long
def test_a_group_may_wait_while_another_prepares_data(tmp_path: Path) -> None:
    prepare = f"{WRITE}; {WRITE}; Path('ready').touch()"
    run = before_the_manager(tmp_path, f"if GROUP == 0: {prepare}\nwait(Path('ready').exists)")
    status, output = run.finish()
    assert status == 0 and not run.events("killing") and "WARNING" not in output, output


def test_a_lighthouse_that_refuses_the_launcher_is_not_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    def is_frozen_after(error: Exception) -> bool:
        monkeypatch.setattr(lighthouse_probe, "fetch_status", Mock(side_effect=error))
        probe = lighthouse_probe.LighthouseProbe(lambda: "", "job", Security(), Timeouts())
        probe.close()
        for second in range(60):
            probe._call("unused", False, second)
        return probe.is_frozen

    assert is_frozen_after(LighthouseUnreachable()) and not is_frozen_after(LighthouseRefused())


@pytest.mark.slow
def test_the_deadline_ends_a_group_that_is_busy_and_ignores_sigterm(tmp_path: Path) -> None:
    step = "signal.signal(signal.SIGTERM, signal.SIG_IGN); emit('busy', activity='saving'); time.sleep(600)"
    run = scripted(tmp_path, "deadline_s = 3\nstop_grace_s = 0.5", STEP=step)
    status, output = run.finish()
    assert status == 1 and "launch.deadline_s = 3" in output and not run.left_behind(), output


@pytest.mark.slow
def test_a_frozen_lighthouse_is_replaced(tmp_path: Path) -> None:
    after = "wait(lambda: len(seen('lighthouse', 'listening')) == 2); end()"
    run = scripted(tmp_path, lighthouse=True, fault_tolerance="timeout_ms = 20000", AFTER=after)
    eventually(lambda: run.events("commit"))
    os.kill(
        next(one["pids"][0] for one in run.events("spawn") if one["replica_id"] == "lighthouse"),
        signal.SIGSTOP,
    )
    status, output = run.finish()
    assert status == 0 and "The Lighthouse has not answered for 5 s" in output and not run.left_behind(), (
        output
    )
