"""The states of data readers that the releases stored still open, and those of a later release are refused.

A fixture holds a ``CommittedStream`` after 67 batches and a TorchTitan reader. Both read ``StatefulDataLoader`` over 100
numbers in batches of 2.
"""

import json
from collections import Counter
from pathlib import Path

import pytest
from stored_runs import Numbers, stream, titan_reader
from support.releases import stored_since

from lighthouse.common.formats import FormatError
from torchft_plus.core.data.streams.reader_state import FORMAT, from_json, from_stored, to_stored
from torchft_plus.core.state.errors import StateError


def stored_by(release):
    return json.loads((Path(__file__).parent / "fixtures" / release / "data_readers.json").read_text())


@pytest.mark.parametrize(
    ("release", "kept", "first_read"),
    [
        ("bf1a26e", "state_dict", 34),
        ("bf1a26e", "reader_states", 20),
        *(
            (release, kept, 0)
            for release in stored_since("0.2.0")
            for kept in ("state_dict", "reader_states")
        ),
    ],
)
def test_a_stream_continues_from_the_stored_state(release, kept, first_read):
    dataset, stored = Numbers(), stored_by(release)
    manager, data = stream(dataset, stored["positions"], stored[kept] if kept == "reader_states" else {})
    if kept == "state_dict":
        data.load_state_dict(stored[kept])
    trained = []
    for batch in data:
        trained += batch.tolist()
        manager.positions.update(data.positions())
        data.step_ended()
    assert trained == [*range(34, 100), *range(100)]
    assert dataset.read == [*range(first_read, 100), *range(100)]
    assert data.state_dict()["format"] == FORMAT


@pytest.mark.parametrize(
    ("release", "position", "first_read"),
    [("bf1a26e", 24, 40), *((release, 49, 32) for release in stored_since("0.2.0"))],
)
def test_a_torchtitan_reader_continues_from_the_stored_state(release, position, first_read):
    layout, states = from_stored(stored_by(release)["reader_states_of_rank_0"])
    assert layout == [1, 1, 1, 1, 1, 1, 0]
    assert from_stored(to_stored(layout, states)) == (layout, states)
    reader = titan_reader(dataset := Numbers())
    reader.adopt(states)
    reader.seek(position)
    assert next(reader)[0].tolist() == [2 * position, 2 * position + 1]
    assert dataset.read == [*range(first_read, 2 * position + 2)]


def test_mappings_that_were_stored_as_pairs_are_restored():
    pairs = [[{"!": "tuple", "items": [1, 2]}, {"!": "counter", "items": [[3, 4]]}]]
    state = from_json(json.dumps([{"seen": {"!": "dict", "items": pairs}}, []]))
    assert state == {"seen": {(1, 2): {3: 4}}} and type(state["seen"][1, 2]) is Counter
    with pytest.raises(StateError):
        from_json(json.dumps([{"!": "dict", "items": [7]}, []]))


def test_newer_formats_are_refused():
    newer, message = {"format": FORMAT + 1}, f"format version {FORMAT + 1}"
    positions = stored_by("bf1a26e")["positions"]
    with pytest.raises(FormatError, match=message):
        stream(Numbers(), positions, {})[1].load_state_dict(newer)
    with pytest.raises(FormatError, match=message):
        next(stream(Numbers(), positions, {name: [1, json.dumps(newer)] for name in positions})[1])
    with pytest.raises(FormatError, match=message):
        from_stored(json.dumps(newer))


@pytest.mark.parametrize("check", ["{damaged", '{"format":2,"state":"text","tensors":[]}'])
def test_a_damaged_check_entry_only_disables_the_comparison(check, caplog):
    reader = titan_reader(Numbers())
    reader.adopt({"0 (check)": [16, check]})
    reader.seek(24)
    assert next(reader)[0].tolist() == [48, 49]
    assert "is not compared" in caplog.text
