"""Decides when an unreachable host counts as lost. Pure.

A silent agent says nothing about its ranks, which keep training without agent or launcher. A host is therefore declared lost
only once the run has continued without its group. A launcher that is cut off from all its hosts stops nothing. A host whose
connection is still open may only be paused, and gets the time that the watchdog would give its group.

A silent host without ranks is lost at once. Before the first step, one with ranks is lost at once if its connection has
ended, and otherwise after 30 minutes. The same holds while the others train without its group, except that a connected host
gets ``launch.evicted_timeout_s``, and is kept if it may be writing the output. If no other group trains, the limit is
``outage_limit_ms``. Only a certain loss is reported to the Lighthouse as an exit.

If the scheduler has taken a host away, nothing there is worth waiting for once its agent has disconnected. A host that has
never left the scheduler's queue is not lost.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from lighthouse.common.deadlines import START_S
from lighthouse.history.progress import RunProgress
from torchft_plus.core.launch.cluster.incarnations import Incarnation

_LOADING_HOST_S = START_S
"""The wait for a connected but silent host with ranks, before the first step. Then its group restarts on a spare, or when
the host is back.
"""


@dataclass(frozen=True, slots=True)
class SilenceLimits:
    """How long a host may be silent, in seconds."""

    at_start_s: float
    """The limit for a host that has never connected and runs nothing."""
    paused_s: float
    """The limit for a host that is still connected, while the run continues without its group."""
    at_most_s: float
    """After this time its ranks have stopped by themselves, unless they still reach the Lighthouse (rule M8)."""


@dataclass(frozen=True, slots=True)
class Silence:
    """An unreachable host."""

    for_s: float
    """The time since its last report."""
    has_ended: bool
    """Whether its connection has ended, or the backend believes that its agent has."""
    is_withdrawn: bool = False
    """Whether the scheduler does not run it, or no longer the instance that its last agent had."""


def lost_hosts(
    silences: Mapping[str, Silence],
    incarnations: Collection[Incarnation],
    needed: Collection[Incarnation],
    heard_of: Collection[str],
    progress: RunProgress,
    silence_limits: SilenceLimits,
) -> dict[str, str]:
    """Return the silent hosts that count as lost, each with the reason.

    Args:
        silences: all unreachable hosts.
        incarnations: the current incarnation of each group.
        needed: those on which the job's output may depend.
        heard_of: the hosts that have been up, or whose agent could not be started.
        progress: the run's progress.
        silence_limits: the time limits.
    """
    running = {
        host: incarnation
        for incarnation in incarnations
        for host in incarnation.hosts
        if not incarnation.is_gone
    }
    cut_off = {running[host].replica_id for host in silences if host in running}
    # Only a reachable group that is not stuck can show that the run continues without the silent hosts.
    others = [
        progress.replicas[name].health for name in progress.members.intersection(progress.training) - cut_off
    ]
    newest_step = max((health.held_step or 0 for health in others if not health.is_stuck), default=-1)
    lost: dict[str, str] = {}
    for host, silence in silences.items():
        incarnation = running.get(host)
        if incarnation is None:
            if host in heard_of:
                lost[host] = "its agent is unreachable"
            elif silence.for_s > silence_limits.at_start_s and not silence.is_withdrawn:
                lost[host] = (
                    f"its agent did not connect within launch.host_start_s = {silence_limits.at_start_s:g}"
                )
            continue
        is_out = incarnation.replica_id not in progress.members
        others_train = newest_step >= (progress.replicas[incarnation.replica_id].health.held_step or 0)
        is_given_up = silence.has_ended or (
            silence.for_s > silence_limits.paused_s and incarnation not in needed
        )
        # Ranks that are being ended anyway, or have committed nothing, are not worth waiting for.
        if incarnation.ending == "SIGKILL" or (
            silence.has_ended and (incarnation.ending or not progress.step)
        ):
            lost[host] = "its agent is unreachable"
        elif silence.is_withdrawn and (silence.has_ended or silence.for_s > silence_limits.paused_s):
            lost[host] = "the scheduler has taken it away"
        elif not progress.step and silence.for_s > _LOADING_HOST_S:
            lost[host] = f"its agent has been silent for {_LOADING_HOST_S:g} s"
        elif is_out and ((others_train and is_given_up) or silence.for_s > silence_limits.at_most_s):
            lost[host] = f"its agent is unreachable, and {incarnation.replica_id} is out of the quorum"
        elif silence.for_s > silence_limits.at_most_s and not others_train:
            lost[host] = "its agent has been unreachable for outage_limit_ms"
    return lost
