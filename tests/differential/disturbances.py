"""The conditions and faults, by their names in ``Case``. A condition comes first, and the fault once all groups train again.

Each takes the ``Launch`` and the case. Its durations are what it models. Everything else waits for what it needs.
"""

import contextlib
import os
import signal

from differential.jobs import GROUPS, SAVE_EVERY
from lighthouse import cli

PAUSE_S = 8
"""Longer than a heartbeat may be late. The stock job would wait for 30 minutes."""
_FIRST_STEP = 5
"""The script's hook has run by then, and the product has seen enough steps to learn their time."""


def none(launch, case):
    pass


# --- conditions ---


def late_rank(launch, case, seconds=PAUSE_S):
    late = launch.catch(lambda one: (one.group, one.rank) == (1, case.ranks - 1))
    launch.until(lambda: launch.events("replica_0.0", "start"))
    launch.run_for(seconds, hold=lambda one: one.step > _FIRST_STEP)
    launch.release(late)
    _until_whole(launch)


def very_late_rank(launch, case):
    late_rank(launch, case, seconds=70)


def storage_pause(launch, case):
    _hold_storage(launch, "hold-write", SAVE_EVERY + 2)


def slow_close(launch, case):
    _hold_storage(launch, "hold-close", SAVE_EVERY)


def gil_pause(launch, case):
    paused = _catch(launch, group=1, rank=case.ranks - 1)
    launch.release(paused, gil_s=PAUSE_S)
    launch.run_for(PAUSE_S, hold=lambda one: one.step > paused.step)
    _until_whole(launch)


def _hold_storage(launch, flag, step):
    """See ``slow_storage.c``."""
    folder = launch.folder.parent
    launch.until(lambda: launch.step >= step)
    (folder / flag).touch()
    try:
        launch.until((folder / "held").exists)
        launch.run_for(PAUSE_S, hold=lambda one: one.step > step + 1)
    finally:
        (folder / flag).unlink()
    _until_whole(launch)


# --- faults ---


def kill(launch, case, group=0):
    """Group 0 is the first writer."""
    victim = _catch(launch, group, rank=group % case.ranks)
    starts = _starts(launch, group)
    os.kill(victim.pid, signal.SIGKILL)
    # The other group finishes the victim's step and one more, and then waits for the restart.
    launch.until(lambda: _starts(launch, group) > starts, hold=lambda one: one.step > victim.step + 1)
    _until_whole(launch)


def kills(launch, case):
    """Afterwards, all state has passed through a recovery."""
    for group in range(GROUPS):
        kill(launch, case, group)


def hang(launch, case):
    """The watchdog restarts the group after a minute, but only if the other one keeps training."""
    victim = _catch(launch, group=1, rank=case.ranks - 1)
    starts = _starts(launch, victim.group)
    _slow_down(launch, lambda: _starts(launch, victim.group) > starts, pause_s=6.0, longest_s=20.0)
    _until_whole(launch)


def stop(launch, case):
    with _after_a_checkpoint(launch):
        assert not cli.main(["stop", "--yes", "--address", str(launch.folder / "run")])
    _until_end(launch)


def time_limit(launch, case):
    """The warning that our SLURM script passes on."""
    with _after_a_checkpoint(launch):
        launch.process.send_signal(signal.SIGUSR1)
        launch.until(lambda: launch.events("launcher", "stopping"))
    _until_end(launch)


def total_loss(launch, case):
    with _after_a_checkpoint(launch):
        for pid in {(one.group, one.rank): one.pid for one in launch.reports}.values():
            with contextlib.suppress(ProcessLookupError):  # The launcher was faster.
                os.kill(pid, signal.SIGKILL)


# --- pacing ---


def _catch(launch, group, rank):
    """Stop a rank in one of the next steps, but not directly after a save, which another rank may still be finishing."""
    first = max(_FIRST_STEP, launch.step + 1)
    return launch.catch(
        lambda one: (
            (one.group, one.rank) == (group, rank) and one.step >= first and one.step % SAVE_EVERY != 1
        )
    )


@contextlib.contextmanager
def _after_a_checkpoint(launch):
    """Stop the job in the second step after its next checkpoint."""
    step = (launch.step // SAVE_EVERY + 1) * SAVE_EVERY + 2
    held = launch.catch(lambda one: one.step >= step)
    yield
    launch.release(held)


def _starts(launch, group):
    return len(launch.events(f"replica_{group}.0", "start"))


def _until_whole(launch):
    """Wait until all groups have contributed to a new step."""
    first = launch.step

    def is_whole():
        commits = launch.events("replica_0.0", "commit")[-1:]
        return any(one["step"] >= first and one["contributors"] == GROUPS for one in commits)

    _slow_down(launch, is_whole)


def _until_end(launch):
    _slow_down(launch, lambda: launch.process.poll() is not None)


def _slow_down(launch, condition, pause_s=0.3, longest_s=5.0):
    """Take ever slower steps until ``condition()``. A group needs steps to join or to leave, and the run has few."""
    while not condition():
        step = launch.step
        launch.until(lambda step=step: condition() or launch.step > step)
        launch.run_for(pause_s, hold=lambda one, step=step: one.step > step, unless=condition)
        pause_s = min(1.7 * pause_s, longest_s)
