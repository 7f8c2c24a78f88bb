"""The conditions and faults, by their names in ``Case``. A condition comes first, and the fault once all groups train again.

Each takes the ``Launch`` and the case. Its durations are what it models. Everything else waits for what it needs.
"""

import contextlib
import dataclasses
import itertools
import os
import signal
import socket
import time
from pathlib import Path

from fake_cuda.control import broken_links

from differential.jobs import SAVE_EVERY, STEPS, STOP_IN_TIME, STOP_WITHOUT_TIME, VALIDATED
from differential.jobs.outer_loop import LAST_SAVE_BEFORE_LOSS
from lighthouse import cli

_FIRST_STEP = 5
"""The script's hook has run by then, and the product has seen enough steps to learn their time."""
DEAD_LINK_AFTER = _FIRST_STEP - 1
"""The step after which ``[[chaos]]`` breaks a link of a job on CPUs."""
_LAST_STEPS = 12
"""A recovery needs five steps even if they are slow. With only this many left, none may be spent quickly."""
_LONGEST_SET_UP_S = 60


def none(launch, case):
    pass


# --- conditions ---


def late_rank(launch, case, seconds=None):
    late = launch.catch(lambda one: (one.group, one.rank) == (1, case.ranks - 1))
    launch.until(lambda: launch.events("replica_0.0", "start"))
    launch.run_for(seconds or case.pause_s, hold=lambda one: one.step > _FIRST_STEP)
    launch.release(late)
    _until_whole(launch, case)


def very_late_rank(launch, case):
    late_rank(launch, case, seconds=70)


def storage_pause(launch, case):
    with contextlib.ExitStack() as pause:
        with _at_moment(launch, case):
            held = pause.enter_context(_holding_storage(launch, "hold-write"))
        launch.until(held.exists)
        _sit_out(launch, case)
    _until_whole(launch, case)


def slow_close(launch, case):
    with _in_a_save(launch):
        _sit_out(launch, case)
    _until_whole(launch, case)


def gil_pause(launch, case):
    with _at_moment(launch, case):
        for rank in _paused_ranks(launch, case):
            launch.hold_gil(rank, case.pause_s)
    _sit_out(launch, case)
    _until_whole(launch, case)


def sigstop(launch, case):
    with contextlib.ExitStack() as pause:
        with _at_moment(launch, case):
            pids = {one.pid for one in _paused_ranks(launch, case)}
            if case.paused == "everything":
                pids |= _with_descendants(launch.process.pid)
            for pid in pids:
                _signal(pid, signal.SIGSTOP)
                pause.callback(_signal, pid, signal.SIGCONT)
        _sit_out(launch, case)
    _until_whole(launch, case)


def _paused_ranks(launch, case):
    """A single rank is one of group 0, which writes the saves and is the only holder during the recovery."""
    ranks = _ranks(launch)
    if case.paused == "everything":
        return list(ranks.values())
    groups = range(case.groups if case.paused == "each_group" else 1)
    return [ranks[group, (group + 1) % case.ranks] for group in groups]


@contextlib.contextmanager
def _at_moment(launch, case):
    """Run until the moment of the pause. The block begins the pause."""
    if case.moment == "save":
        with _in_a_save(launch):
            yield
        return
    if case.moment == "start":
        launch.until(lambda: len(_ranks(launch)) == case.world_size)
    elif case.moment == "step":
        launch.until(lambda: launch.step >= SAVE_EVERY + 2)
    else:
        _kill_and_restart(launch, case, group=1)
        step = launch.step
        launch.until(
            lambda: len({one.pid for one in launch.reports}) == (case.groups + 1) * case.ranks,
            lambda one: one.step > step,
        )
        _slow_down(launch, lambda: launch.events("replica_1.0", "catching_up"))
    yield


@contextlib.contextmanager
def _in_a_save(launch):
    launch.until(lambda: launch.step >= SAVE_EVERY)
    with _holding_storage(launch, "hold-close") as held:
        launch.until(held.exists)
        yield


@contextlib.contextmanager
def _holding_storage(launch, flag):
    """Yield the file that exists once a call has had to wait. See ``slow_storage.c``."""
    folder = launch.folder.parent
    (folder / flag).touch()
    try:
        yield folder / "held"
    finally:
        (folder / flag).unlink()


def _sit_out(launch, case):
    """A group that is not paused takes one more step."""
    step = launch.step
    launch.run_for(case.pause_s, hold=lambda one: one.step > step + 1)


# --- faults ---


def kill(launch, case, group=0):
    """Group 0 is the first writer."""
    if case.near_the_end and case.validates:
        os.kill(_catch_in_validation(launch, group, STEPS).pid, signal.SIGKILL)
        return
    if case.near_the_end:
        _kill_near_the_end(launch, case)
        return
    if case.clears_output or case.shortens_steps():
        launch.until(lambda: launch.step > SAVE_EVERY)
    _kill_and_restart(launch, case, group)
    _until_admitted(launch, group)
    if case.has(carries_state=True, groups=3):
        _kill_a_donor(launch, joiner=group, donor=group + 1)
    _until_whole(launch, case)
    if case.carries_state:
        ways = [one["way"] for one in launch.events(f"replica_{group}.0", "fetched")]
        assert ways[-1] == "communicator", ways


def _kill_a_donor(launch, joiner, donor):
    """The joiner and the other donor have begun the transfer, and wait in it for the victim."""
    started = launch.events(f"replica_{joiner}.0", "start")[-1]["time"]

    def is_fetching():
        return any(one["time"] > started for one in launch.events(f"replica_{joiner}.0", "fetch_started"))

    step = launch.step
    while not is_fetching():
        launch.run_for(10, hold=lambda one, step=step: one.step > step, unless=is_fetching)
        step += 1
    base = launch.events(f"replica_{joiner}.0", "fetch_started")[-1]["step"]
    launch.until(
        lambda: any(one.group == donor and one.step > base for one in launch.reports),
        hold=lambda one: one.step > base,
    )
    launch.run_for(2, hold=lambda one: one.group == donor and one.step > base)
    assert not any(one["time"] > started for one in launch.events(f"replica_{joiner}.0", "fetched"))
    starts = _starts(launch, donor)
    victims = {one.pid for one in _ranks(launch).values() if one.group == donor}
    os.kill(min(victims), signal.SIGKILL)
    launch.until(
        lambda: _starts(launch, donor) > starts, hold=lambda one: one.pid in victims or one.step > base + 2
    )
    _until_admitted(launch, donor)


def _kill_and_restart(launch, case, group):
    rank = group % case.ranks
    victim = _catch_in_validation(launch, group) if case.validates else _catch(launch, group, rank)
    starts = _starts(launch, group)
    os.kill(victim.pid, signal.SIGKILL)
    # The other group finishes the victim's step and one more, and then waits for the restart.
    launch.until(lambda: _starts(launch, group) > starts, hold=lambda one: one.step > victim.step + 1)


def kills(launch, case):
    """Afterwards, all state has passed through a recovery."""
    for group in range(case.groups):
        kill(launch, case, group)


def _kill_near_the_end(launch, case):
    """The restarted group is admitted at the end of the last step, and stays while the last save is slow."""
    victim = launch.catch(lambda one: (one.group, one.rank) == (0, 0) and one.step >= STEPS - 3)
    pids = {one.pid for one in launch.reports}
    os.kill(victim.pid, signal.SIGKILL)
    launch.until(lambda: launch.step == STEPS, hold=lambda one: one.pid not in pids or one.step == STEPS)
    revokes = len(launch.events("lighthouse", "revoke"))
    launch.until(
        lambda: len(launch.events("lighthouse", "revoke")) > revokes, hold=lambda one: one.step == STEPS
    )
    launch.run_for(1, hold=lambda one: one.step == STEPS)  # The survivor must hear of it before it commits.
    with _holding_storage(launch, "hold-close") as held:
        launch.until(held.exists)
        launch.run_for(case.pause_s, hold=lambda one: False)
    quorum = launch.events("lighthouse", "formed")[-1]
    assert (quorum["base_step"], len(quorum["members"])) == (STEPS, case.groups), "the group was not admitted"


def hang(launch, case):
    """The watchdog restarts the group after a minute, but only if the other one keeps training."""
    victim = _catch(launch, group=1, rank=case.ranks - 1)
    starts = _starts(launch, victim.group)
    _slow_down(launch, lambda: _starts(launch, victim.group) > starts, pause_s=6.0, longest_s=20.0)
    _until_whole(launch, case)


def dead_link(launch, case):
    """The last rank of group 1 reaches no other group for as long as it lives."""
    break_link = _break_fake_link if case.device == "cuda" else _await_injected_link
    launch.until(lambda: launch.step >= DEAD_LINK_AFTER - 1)
    sound_at = time.time()
    starts = _starts(launch, group=1)
    with break_link(launch, case) as victim:
        # The other groups finish this step and one more, and then wait for the restart.
        launch.until(
            lambda: _starts(launch, victim.group) > starts, hold=lambda one: one.step > victim.step + 1
        )
        _until_admitted(launch, victim.group)
        _until_whole(launch, case)
    _check_only_culprit_was_struck(launch, case, victim, sound_at)


def _check_only_culprit_was_struck(launch, case, victim, sound_at):
    """It alone was left out and named, with its rank and host. No other group has restarted or downloaded the state."""
    culprit = f"replica_{victim.group}"
    healthy = [f"replica_{group}" for group in range(case.groups) if group != victim.group]
    quorums = [one["members"] for one in launch.events("lighthouse", "formed") if one["time"] > sound_at]
    assert sorted(quorums[0]) == healthy and all(set(healthy) <= set(one) for one in quorums), quorums
    suspects = launch.events("lighthouse", "suspect")
    assert {one["replica_id"] for one in suspects} == {culprit}, suspects
    for suspect in suspects:
        assert (suspect["ranks"], suspect["hosts"]) == ([victim.rank], [socket.gethostname()]), suspect
        assert suspect["proven"] and f"rank {victim.rank}" in suspect["reason"], suspect
    assert suspects[0]["reason"] in (launch.folder / "console.txt").read_text()
    for name, rank, kind in itertools.product(healthy, range(case.ranks), ("start", "fetch_started")):
        events = launch.events(f"{name}.{rank}", kind)
        assert not [one for one in events if one["time"] > sound_at], events


@contextlib.contextmanager
def _break_fake_link(launch, case):
    """Only a healthy neighbour gets an error."""
    victim = _catch(launch, group=1, rank=case.ranks - 1)
    with broken_links(launch.nccl_folder, "neighbour", pid=victim.pid):
        launch.release(victim)
        yield victim


@contextlib.contextmanager
def _await_injected_link(launch, case):
    """The run file has the fault. Yield the victim's last report, as of the step that the fault has struck."""
    log = launch.folder / f"run/logs/replica_1.{case.ranks - 1}.log"
    launch.until(
        lambda: log.exists() and "injected: dead_link" in log.read_text(errors="replace"),
        hold=lambda one: one.step > DEAD_LINK_AFTER,
    )
    yield dataclasses.replace(_ranks(launch)[1, case.ranks - 1], step=DEAD_LINK_AFTER + 1)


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


def sigterm(launch, case):
    """A scheduler signals every process: also the Lighthouse, the zygote and the loaders' workers."""
    with _after_a_checkpoint(launch):
        for pid in _with_descendants(launch.process.pid):
            _signal(pid, signal.SIGTERM)
    _until_end(launch)


def stop_in_hang(launch, case):
    """The writer never continues, so the other group abandons its step and saves."""
    step = (launch.step // SAVE_EVERY + 1) * SAVE_EVERY + 2
    writer = launch.catch(lambda one: one.step >= step and (one.group, one.rank) == (0, 0))
    launch.until(lambda: any(one.group == 1 and one.step >= writer.step for one in launch.reports))
    assert not cli.main(["stop", "--yes", "--address", str(launch.folder / "run")])
    launch.finish()


def stop_in_time(launch, case):
    """For ``windows``. Group 1 reaches the sync long after the others."""
    held = _catch_all(launch, case, STOP_IN_TIME)
    assert not cli.main(["stop", "--yes", "--address", str(launch.folder / "run")])
    _release_after(launch, case, held, "ordered")
    launch.run_for(3, hold=lambda one: one.group == 1)


def stop_without_time(launch, case):
    """For ``windows``."""
    held = _catch_all(launch, case, STOP_WITHOUT_TIME)
    launch.process.send_signal(signal.SIGUSR1)
    _release_after(launch, case, held, "left")


def loss_after_a_sync(launch, case):
    """For ``windows``. All ranks die after a sync that no checkpoint holds."""
    for report in _catch_all(launch, case, LAST_SAVE_BEFORE_LOSS + 3):
        _signal(report.pid, signal.SIGKILL)


def _catch_all(launch, case, step):
    def is_there(report):
        return report.step == step

    launch.until(lambda: sum(map(is_there, launch.reports)) == case.world_size, hold=is_there)
    return [launch.catch(is_there) for _ in range(case.world_size)]


def _release_after(launch, case, held, kind):
    launch.until(lambda: all(launch.events(f"replica_{group}.0", kind) for group in range(case.groups)))
    launch.run_for(1, hold=lambda one: False)  # The other ranks must hear of it from their leader.
    for report in held:
        launch.release(report)


def total_loss(launch, case):
    with _after_a_checkpoint(launch):
        for rank in _ranks(launch).values():
            _signal(rank.pid, signal.SIGKILL)


def _ranks(launch):
    """Return the last report of each rank, by group and rank."""
    return {(one.group, one.rank): one for one in launch.reports}


def _with_descendants(pid):
    found = {pid}
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # It has just ended.
        for file in Path(f"/proc/{pid}/task").glob("*/children"):
            found.update(*(_with_descendants(int(child)) for child in file.read_text().split()))
    return found


def _signal(pid, number):
    with contextlib.suppress(ProcessLookupError):  # The launcher was faster.
        os.kill(pid, number)


# --- pacing ---


def _catch(launch, group, rank):
    """Stop a rank in one of the next steps, but not directly after a save, which another rank may still be finishing."""
    first = max(_FIRST_STEP, launch.step + 1)
    return launch.catch(
        lambda one: (
            (one.group, one.rank) == (group, rank) and one.step >= first and one.step % SAVE_EVERY != 1
        )
    )


def _catch_in_validation(launch, group, step=_FIRST_STEP):
    """The other groups are held, because they would take the part of a group that is late."""

    def validates(report):
        return report.step >= step and report.samples[0] == VALIDATED

    def is_victim(report):
        return report.group == group and validates(report)

    launch.until(lambda: any(map(is_victim, launch.reports)), hold=validates)
    return launch.catch(is_victim)


@contextlib.contextmanager
def _after_a_checkpoint(launch):
    """Stop the job in the second step after its next checkpoint."""
    step = (launch.step // SAVE_EVERY + 1) * SAVE_EVERY + 2
    held = launch.catch(lambda one: one.step >= step)
    yield
    launch.release(held)


def _starts(launch, group):
    return len(launch.events(f"replica_{group}.0", "start"))


def _until_admitted(launch, group):
    """Spend no step while a restarted script sets itself up, which takes DeepSpeed half a minute on a busy machine."""
    started = launch.events(f"replica_{group}.0", "start")[-1]["time"]
    step = launch.step

    def is_admitted():
        changes = launch.events("lighthouse", "revoke") + launch.events("lighthouse", "formed")
        return any(one["time"] > started for one in changes)

    launch.run_for(_LONGEST_SET_UP_S, hold=lambda one: one.step > step, unless=is_admitted)


def _until_whole(launch, case):
    """Wait until each group has contributed to a new step.

    It need not be the same step: a group that the test has held up looks slow, and may lose its shards for a while.
    """
    first = launch.step

    def has_contributed(group):
        commits = launch.events(f"replica_{group}.0", "commit")
        return any(one["step"] >= first and one["contributed"] for one in commits)

    _slow_down(launch, lambda: all(map(has_contributed, range(case.groups))))


def _until_end(launch):
    _slow_down(launch, lambda: launch.process.poll() is not None)


def _slow_down(launch, condition, pause_s=0.3, longest_s=5.0):
    """Take ever slower steps until ``condition()``. A group needs steps to join or to leave, and the run has few."""
    while not condition():
        step = launch.step
        if step >= STEPS - _LAST_STEPS:
            pause_s = longest_s
        launch.run_for(pause_s, hold=lambda one, step=step: one.step >= step, unless=condition)
        launch.until(lambda step=step: condition() or launch.step > step)
        pause_s = min(1.7 * pause_s, longest_s)
