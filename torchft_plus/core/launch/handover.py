"""``launcher.json`` in the run folder: the decisions that a launcher leaves for one that adopts the run.

A launcher keeps deciding while the run folder does not answer. If it dies in that time, the next one does not know those
decisions, and restarts the groups that were restarted meanwhile.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import Callable
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.formats import FormatError, check_format
from lighthouse.history.run import RunHistory
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.policy.snapshot import Snapshot

logger = logging.getLogger(__name__)

FILE = "launcher.json"
FORMAT = 1


def check_adoptable(run: RunFile, history: RunHistory, folder: Path) -> None:
    """Raise ConfigError if the run in ``folder`` has another shape than the run file."""
    if history.description is None:
        return
    wanted = run.launch.cluster.hosts_per_replica
    size = next((len(spawn.texts("hosts")) for spawn in history.spawns.values()), wanted)
    groups = len(history.description.texts("groups"))
    ranks = run.launch.ranks_per_replica
    for key, now, before in (
        ("replicas", run.launch.replicas, groups),
        ("max_replicas", run.launch.most_replicas, history.description.integer("max_replicas", groups)),
        ("hosts_per_replica", wanted, size),
        ("ranks_per_replica", ranks, history.description.integer("ranks_per_replica", ranks)),
    ):
        if now != before:
            raise ConfigError(
                f"launch.{key} is {now}, but the run in {folder} was started with {before}: restore that value to"
                " adopt the run, or choose another launch.folder."
            )
    layout = run.worker_layout
    texts = history.description.texts
    names = tuple(name for pool in layout.pools for name in pool.names)
    if (names, len(layout.host_names)) != (texts("workers"), len(texts("worker_hosts"))):
        raise ConfigError(
            f"launch.workers has other names, counts or hosts than the run in {folder} was started with: restore them"
            " to adopt the run, or choose another launch.folder."
        )


def read_handover(folder: Path, history: RunHistory) -> Snapshot:
    """Return what the last launcher saved, or nothing if that is missing, damaged or older than the event log.

    Raises:
        ConfigError: A later release wrote the file.
    """
    if not history.hosts:
        return {}
    try:
        saved = json.loads((folder / FILE).read_bytes())
        check_format(str(folder / FILE), saved.get("format"), FORMAT)
        numbers = {name: fields["number"] for name, fields in saved["incarnations"].items()}
        if all(spawn.integer("life") <= numbers.get(name, 0) for name, spawn in history.spawns.items()):
            return saved
        problem = "it is out of date"
    except FormatError as error:
        raise ConfigError(f"{error}.") from error
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        problem = str(error)
    if history.spawns:
        logger.warning(
            "%s cannot be used (%s). The groups are adopted, but drains, excluded hosts and restart budgets are reset.",
            folder / FILE,
            problem,
        )
    return {}


def write_handover(folder: Path, state: Snapshot) -> None:
    """Replace the file atomically. Raises OSError."""
    ownership.write_own(folder / FILE, json.dumps({"format": FORMAT, **state}), sync=True)


class HandoverWriter:
    """Writes the file on the event log's thread, so that it is never older than an event that is logged after ``save``.

    Args:
        folder: the run folder.
        after_events: queues a call behind the events that have been logged so far.
    """

    def __init__(self, folder: Path, after_events: Callable[[Callable[[], None]], None]) -> None:
        self._folder = folder
        self._after_events = after_events
        self._unwritten = deque[Snapshot](maxlen=1)

    def save(self, state: Snapshot) -> None:
        """Queue ``state`` in place of any unwritten one. It must not change afterwards."""
        self._unwritten.append(state)
        self._after_events(self._write)

    def cancel(self) -> None:
        """Drop the unwritten state, because the file now belongs to another launcher."""
        self._unwritten.clear()

    def _write(self) -> None:
        try:
            write_handover(self._folder, self._unwritten.pop())
        except IndexError:
            pass  # An earlier call has written it.
        except OSError as error:
            logger.warning("The launcher cannot save its state for a successor: %s.", error)
