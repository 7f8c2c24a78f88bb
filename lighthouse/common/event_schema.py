"""The kinds of events and the types of their fields. docs/events.md says what they mean.

A field whose type allows None may be absent. Fields named ``reason``, ``text``, ``sentence`` and ``last_line`` are messages
for people: they are shown, and nothing is decided from them.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from types import UnionType
from typing import cast

FORMAT_FIELD = "log_format"
FORMAT = 2
"""The version in the ``log_format`` field of each line. A line without one has format 1. New kinds and fields do not change it."""


class Refusal(StrEnum):
    """The ``cause`` of a ``fatal`` or ``crashed`` event whose status 2 is not due to the configuration."""

    FOLDER_IN_USE = "folder_in_use"
    """Another launch was writing the checkpoint folder already."""
    FOLDER_TAKEN_OVER = "folder_taken_over"
    """Another launch has superseded this one."""
    EARLIER_RUN = "earlier_run"
    """A rehearsal would continue an earlier run."""


class Cause(StrEnum):
    """The ``cause`` of a ``fatal`` event with status 75 for which neither the group nor its program is to blame."""

    TOTAL_LOSS = "total_loss"
    """The group has skipped the checkpoint, and the groups that held the state have died since."""
    STORAGE_UNKNOWN = "storage_unknown"
    """The storage has not shown which checkpoint to resume from."""


class StoreState(StrEnum):
    """The ``state`` of the Lighthouse's event ``store``."""

    SILENT = "silent"
    ANSWERS = "answers"
    DROPPED = "dropped"
    """The Lighthouse continues in memory, so the store is outdated from now on."""


Fields = Mapping[str, type | UnionType]
_NUMBER = int | float
_LIST = cast("type[object]", list)
_DICT = cast("type[object]", dict)
_SAVE: Fields = {
    "step": int,
    "last": bool,
    "name": str | None,
    "commit": int | None,
    # No later save replaces it.
    "best": bool | None,
    # Any later save replaces it.
    "periodic": bool | None,
}
_STACKS: Fields = {
    "id": str | None,
    "cause": str,
    "step": int,
    "reason": str,
    "replica_id": str | None,
    "rank": int | None,
    "host": str | None,
    "file": str | None,
    "line": int | None,
    "function": str | None,
    "text": str,
    "rank_count": int | None,
    # Each has "ranks" (group, rank, host), "frames" (file, line, function, library; outermost first), "state", "note"
    # and "threads".
    "stacks": list,
    "flight_recorder": str,
}

RANK_EVENTS: Mapping[str, Fields] = {
    "start": {
        "pid": int,
        "group_rank": int,
        "group_world_size": int,
        "incarnation": str,
        "hosts": list,
        "network": str | None,
        "min_replica_size": int | None,
    },
    "plan": {"steps_wanted": int | None, "steps_per_commit": int},
    "quorum": {
        "quorum_id": int,
        "replica_rank": int,
        "members": list,
        "base_step": int,
        "in_sync": bool,
        "reload": bool | None,
        # The codes of the differences from the stock job that the group's settings accept.
        "accepted": _LIST | None,
        "reason": str,
    },
    "built": {"quorum_id": int, "seconds": _NUMBER},
    "revoked": {"quorum_id": int, "now": bool, "reason": str},
    "fault": {"quorum_id": int, "peer": str, "reason": str},
    "commit": {
        "step": int,
        "quorum_id": int,
        "contributors": int,
        "contributed": bool,
        "skipped": bool,
        "retries": int,
        "scalars": dict,
        # The job's mean. It is absent if the job reports no loss.
        "loss": _NUMBER | None,
        # Counts from when the group's last rank posted its gradients.
        "waited_s": _NUMBER | None,
        # This field and the next need a constant batch.
        "micro_batches": int | None,
        "short": bool | None,
        "spare": bool | None,
        # Absent unless the group has yet to pass its proof.
        "unproven": bool | None,
        # The time that the group worked on the step, without its waits.
        "own_s": _NUMBER | None,
        # The micro-batches or inner steps in that time.
        "units": int | None,
        # With launch.copy_code, the version of the program that the group runs.
        "version": int | None,
        # The group's code or state has yet to be checked.
        "on_trial": bool | None,
    },
    "top_up": {"step": int, "shards": list},
    "shards_moved": {"step": int, "shards": list, "source": list},
    "audit": {"step": int, "groups": int, "distrusted": list},
    "proof": {"step": int, "outcome": str, "witness": str, "distance": _NUMBER | None, "noise": _NUMBER},
    "skip": {"step": int, "reason": str},
    "samples_skipped": {"step": int, "data": str, "start": int, "end": int},
    "batches_skipped": {"step": int, "groups": int, "samples": int | None},
    "samples_lost": {"data": str, "start": int, "end": int, "text": str},
    "bad_data": {
        "step": int,
        "virtual_rank": int,
        "position": int,
        "error": str,
        "setting": str,
        "text": str,
    },
    "refused": {"step": int, "reason": str, "waited_s": _NUMBER | None},
    "catching_up": {"base_step": int},
    "fetch_started": {"step": int, "donors": list, "way": str | None, "why": str | None},
    "fetching": {"step": int, "done_bytes": int, "size_bytes": int, "seconds": _NUMBER},
    "fetched": {
        "step": int,
        # Excludes tensors that the rank already held.
        "size_bytes": int,
        "seconds": _NUMBER,
        "refetched_bytes": int,
        # The part of size_bytes that came from other ranks of the group.
        "sibling_bytes": int | None,
        "notes": list,
        # "download" or "communicator", and the reason.
        "way": str | None,
        "why": str | None,
    },
    "caught_up": {"step": int, "recorded_steps": int, "size_bytes": int},
    "replay_rejected": {"step": int, "items": list, "reason": str},
    "in_sync": {"step": int, "unproven": bool | None},
    "digest": {"step": int, "quorum_id": int, "digest": str, "slice": int | None, "slices": int | None},
    "checked": {"step": int, "commits": int, "slices": int},
    "divergence": {
        "step": int,
        "outcome": str,
        "condemned": list,
        "items": list,
        "equal_until": int | None,
        "reason": str,
    },
    "not_compared": {"reason": str},
    "fixed_split": {"reason": str, "needed_groups": int | None},
    "program": {"parts": dict, "version": int},
    # "settings" has texts without secrets. "checkpoints" is their folder, or empty if the front end keeps no notes there.
    "configured": {"base_step": int, "base_quorum_id": int, "checkpoints": str, "settings": dict},
    "predecessor": {"note": str},
    "own_share": {"loader": str, "groups": int},
    "ordered": {"order": str},
    "gave_up": {"reason": str, "code": str | None},
    "left": {"reason": str},
    "autosaving": {"folder": str, "epoch": int, "named": bool, "continues_earlier": bool},
    "autoresumed": {"step": int, "exact": bool},
    "unusable": {"checkpoint": str},
    "last_holder": {"step": int},
    "fatal": {
        "reason": str,
        "status": int | None,
        "silent_rank": int | None,
        "raised": bool | None,
        "cause": str | None,
    },
    "nonfinite": {"step": int, "in_a_row": int, "outcome": str | None, "text": str | None},
    "spike": {
        "step": int,
        "norm": _NUMBER | None,
        "usual": _NUMBER,
        "alone": bool,
        "action": str,
        "positions": dict,
        "shards": list,
        "text": str,
    },
    "busy": {"step": int, "activity": str},
    "phase": {"step": int, "name": str},
    "away": {"step": int, "activity": str},
    "overdue": {
        "step": int,
        "ranks": list,
        "phase": str,
        "limit_s": _NUMBER,
        "reason": str,
        "awaited": bool | None,
    },
    "own_timeout": {"seconds": _NUMBER},
    "resumed": {"step": int, "seconds": _NUMBER},
    "save_order": {"id": str, "commit": int, "refused": bool},
    "save_due": {**_SAVE, "writer": str},
    "save_settled": _SAVE,
    "saving": _SAVE,
    "saved": {**_SAVE, "resumable": bool | None, "path": str | None},
    "not_saved": {**_SAVE, "text": str},
    "schedule": {"steps": int | None, "batches": int, "batch_size": int | None},
    "own_counter": {"text": str},
    "took_over": {"step": int, "previous": str, "complete": bool},
    "stacks": _STACKS,
    "warning": {
        "text": str,
        "reservation": str | None,
        "code": str | None,
        "guess": bool | None,
        "known": bool | None,
        "gone": _LIST | None,
    },
    "dropped": {"lines": int, "unseen": int},
    "end": {
        "step": int,
        "done": bool,
        # The group on which the script's output depends, if any.
        "writer": str | None,
        # An exception was being handled or the process was exiting, so only the exit status can confirm "done".
        "exiting": bool | None,
        # The rank's peak host memory, and the name, size and peak reserved memory of its GPU.
        "peak_bytes": int | None,
        "device": str | None,
        "device_bytes": int | None,
        "device_peak_bytes": int | None,
    },
    "crashed": {"status": int, "reason": str, "cause": str | None},
    "announce": {"text": str},
    "loss": {"value": _NUMBER},
    "metrics": {"step": int, "grad_norm": _NUMBER, "peak_tokens_per_s": _NUMBER | None},
    "validated": {"step": int, "loss": _NUMBER},
}

_DECISION: Fields = {"job_id": str, "sentence": str}
_OF_ANY_LOG: Mapping[str, Fields] = {kind: RANK_EVENTS[kind] for kind in ("warning", "dropped")}

LIGHTHOUSE_EVENTS: Mapping[str, Fields] = {
    "listening": {"address": str},
    "store": {"state": str, "reason": str | None},
    "connected": {**_DECISION, "replica_id": str, "incarnation": str},
    "lost": {
        **_DECISION,
        "replica_id": str,
        "incarnation": str,
        "left": bool,
        "stalled": bool | None,
        "ranks": _LIST | None,
        "reason": str,
    },
    "resumed": {**_DECISION, "replica_id": str, "incarnation": str},
    "suspect": {
        **_DECISION,
        "replica_id": str,
        "incarnation": str,
        "ranks": list,
        "hosts": list,
        "partners": list,
        "failures": int,
        "broken_quorums": int | None,
        "proven": bool,
        "alone": bool,
        "others_hold_state": bool,
        "reason": str,
    },
    "cleared": {**_DECISION, "replica_id": str, "incarnation": str},
    "gave_up": {**_DECISION, "reason": str},
    "revoke": {**_DECISION, "quorum_id": int, "now": bool, "reason": str},
    "formed": {**_DECISION, "quorum_id": int, "members": list, "base_step": int, "reason": str},
    "announce": {
        **_DECISION,
        "text": str,
        "cause": str | None,
        "lost_steps": int | None,
        "lost_quorum_id": int | None,
        "replica_id": str | None,
    },
    "decided": _DECISION,
    **_OF_ANY_LOG,
}

LAUNCHER_EVENTS: Mapping[str, Fields] = {
    "run": {
        "groups": list,
        "max_replicas": int | None,
        "min_replicas": int | None,
        "ranks_per_replica": int | None,
        "hosts": list,
        "backend": str,
        "steps_wanted": int | None,
        "steps_per_commit": int,
        "digests_expected": bool,
        "adopted": bool,
        "run_id": str | None,
        "accepted": _LIST | None,
        "placed": _DICT | None,
        "chaos": _LIST | None,
        "workers": _LIST | None,
        "worker_hosts": _LIST | None,
    },
    "host": {
        "host": str,
        "state": str,
        "pid": int | None,
        "certain": bool | None,
        "reason": str | None,
        "replica_id": str | None,
        # The scheduler's name for the machine, or else the machine's own.
        "node": str | None,
    },
    # "nodes" has an entry for each host, which is empty if its node is unknown.
    "scheduler": {"phase": str, "hosts": list, "nodes": list, "reason": str},
    "spawn": {
        "replica_id": str,
        "pids": list,
        "incarnation": str | None,
        "life": int | None,
        "hosts": _LIST | None,
        "start": str | None,
        "version": int | None,
    },
    "standby": {"replica_id": str, "pids": list, "state": str, "reason": str | None},
    "zygote": {"pid": int | None, "state": str, "reason": str},
    "notice": {"host": str, "seconds": _NUMBER},
    "migration": {"replica_id": str, "state": str, "text": str},
    "moved": {"replica_id": str, "left": str, "host": str, "reason": str, "excluded": bool | None},
    "exit": {
        "replica_id": str,
        "status": int,
        "signal": str,
        "rank": int | None,
        "incarnation": str | None,
        "host": str | None,
        "injected": bool | None,
        "first": bool | None,
        # The cause: the reason of the first "crashed" or "fatal" event, or else the error in the rank's output.
        "last_line": str | None,
        "node": str | None,
        # The kernel's OOM killer has ended the rank, and the memory limit of its cgroup if that is known.
        "out_of_memory": bool | None,
        "memory_limit_bytes": int | None,
    },
    "update": {"version": int, "state": str, "step": int, "text": str},
    "retired": {"replica_id": str},
    "scale": {"groups": list, "reason": str},
    "answer": {"id": str, "refused": bool, "text": str, "order": str | None},
    "slow": {"replica_id": str, "factor": _NUMBER, "action": str, "reason": str},
    "suspect": LIGHTHOUSE_EVENTS["suspect"],
    "repair": {"replica_id": str, "action": str, "reason": str},
    "stacks": _STACKS,
    "host_stacks": {"id": str, "host": str, "stacks": list, "flight_recorder": str},
    "host_check": {"host": str, "passed": bool, "reason": str},
    "worker": {
        "name": str,
        "state": str,
        "host": str,
        "slot": int,
        "incarnation": str,
        "life": int,
        "pid": int | None,
        "failure": str | None,
        "counted": bool | None,
        "last_line": str | None,
    },
    "groups_ended": {"groups": list},
    "gave_up": RANK_EVENTS["gave_up"],
    "kept_out": {"replica_id": str, "reason": str},
    "killing": {"replica_id": str, "incarnation": str, "cause": str, "reason": str},
    "stopping": {"replica_id": str},
    "chaos": {"action": str, "target": str, "step": int, "entry": int | None, "planned": bool | None},
    "stock_comparison": {"state": str, "text": str, "command": str},
    "over": {
        "finished": bool,
        "reason": str,
        "status": int,
        "signal": int,
        "abandoned": str | None,
        "lost_output": str | None,
        # An operator, a signal or the deadline has ended the run.
        "requested": bool | None,
        # That, and its last step is saved.
        "stopped": bool | None,
        "exit_code": int,
        "unfired": _LIST | None,
        "reservations": _LIST | None,
        "reservation_codes": _LIST | None,
        "guesses": _LIST | None,
        "known": _LIST | None,
    },
    **_OF_ANY_LOG,
}


def events_of(writer: str) -> Mapping[str, Fields]:
    """Return the kinds in the log of ``writer``: "lighthouse", "launcher", "agent" or the name of a replica group."""
    if writer == "lighthouse":
        return LIGHTHOUSE_EVENTS
    return LAUNCHER_EVENTS if writer in ("launcher", "agent") else RANK_EVENTS
