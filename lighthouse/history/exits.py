"""Says how a process has ended. Pure."""

from __future__ import annotations

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Cause
from lighthouse.history.event import Event


def out_of_memory(node: str, limit_bytes: int) -> str:
    """Format as "out of memory on n2, limit 1.5 GiB". Either may be unknown."""
    place = f" on {node}" if node else ""
    if not limit_bytes:
        return f"out of memory{place}"
    limit = f"{limit_bytes / 2**30:.1f} GiB" if limit_bytes >= 2**30 else f"{limit_bytes / 2**20:.0f} MiB"
    return f"out of memory{place}, limit {limit}"


def manner_of(exit_: Event) -> str:
    """Describe an event ``exit`` by its lack of memory, its signal or its status."""
    if exit_.fields.get("out_of_memory"):
        return out_of_memory(exit_.text("node") or exit_.text("host"), exit_.integer("memory_limit_bytes"))
    return exit_.text("signal") or f"exit status {exit_.integer('status')}"


def is_end_of_data(event: Event) -> bool:
    """Return whether a rank ends because its data has. That ends the run, but nothing has failed."""
    return event.kind in ("exit", "fatal", "crashed") and event.integer("status") == exit_status.OUT_OF_DATA


def is_order_to_reload(event: Event) -> bool:
    """Return whether a group ends because it must load the checkpoint after a total loss. That is no failure of its own."""
    return event.kind == "fatal" and event.text("cause") == Cause.TOTAL_LOSS


def death_of(exit_: Event) -> str:
    """Format an event ``exit`` as "replica_1.0 died (SIGKILL)"."""
    return f"{exit_.subject}.{exit_.integer('rank')} died ({manner_of(exit_)})"
