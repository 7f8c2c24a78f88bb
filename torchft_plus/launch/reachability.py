"""Decides when an unreachable host counts as lost. Pure.

A silent agent says nothing about its ranks, which keep training without agent or launcher. A host is therefore declared lost
only once the run has continued without its group. A launcher that is cut off from all its hosts stops nothing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from lighthouse.history.progress import RunProgress
from torchft_plus.launch.incarnations import Incarnation


@dataclass(frozen=True, slots=True)
class Patience:
    """How long a host may be silent, in seconds."""

    at_start_s: float
    """The limit for a host that has never connected and runs nothing."""
    at_most_s: float
    """After this time its ranks have stopped by themselves, unless they still reach the Lighthouse (rule M8)."""


def lost_hosts(
    silences_s: Mapping[str, float],
    heard_of: Collection[str],
    incarnations: Collection[Incarnation],
    progress: RunProgress,
    patience: Patience,
) -> dict[str, str]:
    """Return the silent hosts that count as lost, each with the reason.

    Args:
        silences_s: all unreachable hosts, each with the seconds since its last report.
        heard_of: the hosts that have been up, or whose agent could not be started.
        incarnations: the current incarnation of each group.
        progress: the run's progress.
        patience: the time limits.
    """
    running = {
        host: incarnation
        for incarnation in incarnations
        for host in incarnation.hosts
        if not incarnation.is_gone
    }
    cut_off = {running[host].replica_id for host in silences_s if host in running}
    others_train = any(name in progress.members and name not in cut_off for name in progress.training)
    lost: dict[str, str] = {}
    for host, silence_s in silences_s.items():
        incarnation = running.get(host)
        if incarnation is None:
            if host in heard_of:
                lost[host] = "its agent is unreachable"
            elif silence_s > patience.at_start_s:
                lost[host] = f"its agent did not connect within launch.host_start_s = {patience.at_start_s:g}"
        elif incarnation.ending or not progress.step:
            lost[host] = "its agent is unreachable"
        elif incarnation.replica_id not in progress.members and (
            others_train or silence_s > patience.at_most_s
        ):
            lost[host] = f"its agent is unreachable, and {incarnation.replica_id} is out of the quorum"
        elif silence_s > patience.at_most_s and not others_train:
            lost[host] = "its agent has been unreachable for outage_limit_ms"
    return lost
