"""The known differences that a launch passes on to the one that continues it, in a chain or after a requeue."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from lighthouse.common import policy
from lighthouse.common.reservations import Certainty, Code, Reservation, warning_fields
from lighthouse.history.event import Event
from lighthouse.history.model_reservations import known_so_far, reservations_in
from lighthouse.history.saves import Saves
from torchft_plus.core.launch.events.event_folder import read_history, skimmed_events

_OF_THE_END = {Code.ENDED_SHORT, Code.SCRIPTS_KILLED, Code.CHECKPOINTS_NOT_WRITTEN}
"""These may only describe how a launch was interrupted."""
_SEEN_BY_NO_RANK = {Code.UPDATE_LEFT_TRACES, Code.WORKER_GIVEN_UP, Code.DATA_UNREAD, Code.OTHER_PROGRAM}
_IN_CHECKPOINTS = set(policy.IN_THE_WEIGHTS) - _SEEN_BY_NO_RANK
"""The ranks find these in the checkpoint that they resume from."""
_LASTING = set(policy.RESPONSES) - _IN_CHECKPOINTS - _OF_THE_END
_SAVE_KINDS = ("save_due", "save_settled", "saving", "saved", "not_saved")
_PREFIX = "in an earlier job, "


class Entry(NamedTuple):
    """An event for the launcher's log."""

    kind: str
    fields: dict[str, Any]


def left_by(folder: Path) -> list[Entry]:
    """Return the events that give a launch the lasting differences of the one in ``folder``, which may have been killed.

    Raises:
        ConfigError: a later release wrote the folder.
    """
    history = read_history(folder, skim=True)
    found = known_so_far(history.record) if history.over is None else reservations_in(history.over)
    entries = list(_warnings(found))
    if history.over is None or any(one.code is Code.CHECKPOINTS_NOT_WRITTEN for one in found):
        saved_step = history.record.saves.resumable.step
        entries += _lost_best_saves(skimmed_events(folder), saved_step, has_verdict=history.over is not None)
    return entries


def _warnings(found: Iterable[Reservation]) -> Iterator[Entry]:
    for one in found:
        if one.code in _LASTING and one.certainty is Certainty.KNOWN:
            text = _PREFIX + one.text.removeprefix(_PREFIX)
            yield Entry("warning", warning_fields(text, Reservation(one.code, text, is_known=True)))


def _lost_best_saves(events: Iterable[Event], saved_step: int, has_verdict: bool) -> Iterator[Entry]:
    """Repeat the request for each missing save that no later one replaces, and whose step is not trained again."""
    by_save: defaultdict[tuple[int, str], list[Event]] = defaultdict(list)
    for event in events:
        if event.kind in _SAVE_KINDS and event.fields.get("best"):
            by_save[event.integer("step"), event.text("name")].append(event)
    for (step, name), own in by_save.items():
        saves = Saves()
        for event in own:
            saves.add(event)
        commit = own[0].integer("commit", -1)
        is_inherited = own[0].replica_id == "launcher"
        # Only the verdict tells a request that the writer has declined from one that it has died with.
        was_wanted = has_verdict or any(event.kind != "save_due" for event in own)
        if not saves.are_all_replaced and (is_inherited or (was_wanted and commit <= saved_step)):
            fields = {"step": step, "name": name, "commit": commit, "last": False, "best": True, "writer": ""}
            yield Entry("save_due", fields)
