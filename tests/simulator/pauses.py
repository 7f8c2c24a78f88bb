"""Pauses that a job without fault tolerance would wait out (promise P14)."""

from __future__ import annotations

from enum import Enum

from simulator.launcher import Launcher
from simulator.network import Life


class Cause(Enum):
    """What pauses a process."""

    STORAGE = "storage"
    """A thread waits when it next uses a file."""
    GIL = "gil"
    """All threads of a rank wait. The Lighthouse and the launcher run no script, and are not affected."""
    SIGSTOP = "sigstop"


class Scope(Enum):
    """Which processes pause."""

    ONE_RANK = "one_rank"
    EACH_GROUP = "each_group"
    """One rank of each group, which need not be the same."""
    EVERYTHING = "everything"


def pause(launcher: Launcher, rank: Life, cause: Cause, scope: Scope, duration_ms: int) -> None:
    """Pause ``rank`` and the other processes in ``scope``. They wake within a heartbeat interval of each other."""
    world = rank.world
    groups = [group.lives for group in launcher.groups.values()]
    if scope is Scope.ONE_RANK:
        lives = [rank]
    elif scope is Scope.EACH_GROUP:
        lives = [rank if rank in lives else world.random.choice(lives) for lives in groups]
    else:
        lives = [life for lives in groups for life in lives]
        if cause is not Cause.GIL:
            lives.append(launcher.lighthouse.life)
        if cause is Cause.SIGSTOP and launcher.watchdog is not None:
            launcher.watchdog.paused_until_ms = world.now_ms + duration_ms
    for life in lives:
        own_ms = duration_ms + world.between((0, world.settings.timeouts.heartbeat_interval_ms))
        if cause is Cause.STORAGE:
            life.storage_back_ms = max(life.storage_back_ms, world.now_ms + own_ms)
        else:
            life.pause()
            world.scheduler.after(own_ms, life.wake)
