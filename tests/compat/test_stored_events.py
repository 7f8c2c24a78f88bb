"""Events of format 2 that lack what later releases have added, and that no stored run folder happens to have."""

import json

import pytest

from lighthouse.common.reservations import Code
from lighthouse.history.event import parse_event
from lighthouse.history.model_reservations import reservations_in
from lighthouse.history.saves import Saves
from lighthouse.history.stacks import StackActivity, stacks_in


def stored(kind, **fields):
    return parse_event("a", 0, json.dumps({"time": 1, "kind": kind, "log_format": 2, **fields}).encode())


@pytest.mark.parametrize(("named", "is_missing"), [({}, True), ({"name": ""}, False)])
def test_a_failed_write_retracts_a_save_without_a_name(named, is_missing):
    saves = Saves()
    for kind in ("saving", "saved", "not_saved"):
        saves.add(stored(kind, step=4, **named))
    assert bool(saves.reservations()) == is_missing


def test_reservations_without_codes_are_kept():
    found = reservations_in(stored("over", reservations=["x", "y"]))
    assert [(one.code, one.text) for one in found] == [(Code.UNKNOWN, "x"), (Code.UNKNOWN, "y")]


@pytest.mark.parametrize("folder", ["torchft_plus", "torchft_plus/core"])
def test_a_stack_shows_a_waiting_rank(folder):
    frames = [[f"{folder}/manager/manager.py", 1, "wait", "torchft_plus"]]
    stack = {"ranks": [["a", 0, "host"]], "frames": frames, "state": "running", "note": "", "threads": []}
    event = stored("stacks", stacks=[stack, {"frames": [[7]]}, None])
    assert [one.doing for one in stacks_in(event.fields["stacks"])] == [StackActivity.WAITING]
