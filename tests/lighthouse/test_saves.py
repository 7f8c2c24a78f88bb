"""Which requested saves the verdict counts as missing."""

import pytest

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event
from lighthouse.history.saves import Saves


def save(group, kind, step=4, **fields):
    return Event(
        group, 0, 0, kind, fields={"step": step, "commit": step, "name": "out", "writer": "a", **fields}
    )


def commit(group, step):
    return Event(group, 0, 0, "commit", fields={"step": step})


DUE, RESTART = save("b", "save_due"), Event("a", 0, 0, "start")
EXITING = Event("a", 0, 0, "end", fields={"done": True, "exiting": True})
MISSING = [Reservation(Code.CHECKPOINTS_NOT_WRITTEN, "checkpoints were not written (step 4)")]


@pytest.mark.parametrize(
    ("events", "reservations"),
    [
        ([DUE, save("a", "saving"), save("a", "saved")], []),
        ([save("a", "saving"), save("a", "saved"), DUE], []),
        ([save("a", "saving"), save("a", "not_saved"), save("b", "saving"), save("b", "saved")], []),
        ([save("a", "saving"), commit("b", 5)], MISSING),
        ([save("a", "saved", name="other"), DUE], MISSING),
        ([DUE, RESTART, commit("a", 5)], MISSING),
        ([DUE, commit("a", 5)], []),
        ([DUE, Event("a", 0, 0, "end", fields={"done": True})], []),
        ([DUE, Event("a", 0, 0, "end", fields={"done": False})], MISSING),
        ([DUE, EXITING], []),
        ([DUE, EXITING, commit("b", 5)], MISSING),
        ([DUE, commit("b", 5), EXITING], MISSING),
        ([commit("a", 5), DUE], []),
        ([RESTART, commit("a", 5), DUE], MISSING),
        ([save("b", "save_due", last=True), save("b", "save_settled")], []),
        ([DUE, save("a", "saving"), save("b", "save_settled")], MISSING),
    ],
    ids=[
        "written",
        "the request is logged late",
        "taken over",
        "the writer dies in the save",
        "another save of that step",
        "the writer dies before the save",
        "the writer does not ask for it",
        "the writer ends without asking for it",
        "the writer leaves on SIGTERM",
        "the writer exits at the end without shutdown",
        "the writer shuts down in a crash",
        "that end is logged late",
        "a request that the writer has passed is logged late",
        "a request that the writer has missed is logged late",
        "the writer does not ask for a last save",
        "a save that has begun stays due",
    ],
)
def test_a_save_is_missing_unless_a_group_wrote_it_or_the_writer_did_not_want_it(events, reservations):
    saves = Saves()
    for event in [commit("a", 4), *events]:
        saves.add(event)
    assert saves.reservations() == reservations
    assert saves.final_is_missing(last_step=4) == bool(reservations)
    assert not saves.final_is_missing(last_step=5)
