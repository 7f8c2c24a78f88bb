"""The states of data readers that bf1a26e stored still open, and those of a later release are refused.

The fixture holds a ``CommittedStream`` after 67 batches and a TorchTitan reader after 24. Both read
``StatefulDataLoader`` over 100 numbers in batches of 2.
"""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
from torchdata.stateful_dataloader import StatefulDataLoader

from lighthouse.common.formats import FormatError
from torchft_plus.data import CommittedStream
from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.data.reader_state import FORMAT, from_stored, to_stored

STORED = json.loads((Path(__file__).parent / "fixtures" / "bf1a26e" / "data_readers.json").read_text())


class Numbers:
    def __init__(self):
        self.read = []

    def __len__(self):
        return 100

    def __getitem__(self, index):
        self.read.append(index)
        return index


def stream(dataset, reader_states):
    manager = SimpleNamespace(
        positions=dict(STORED["positions"]),
        reader_states=reader_states,
        replica_id=lambda: "replica_0",
        follow=lambda data: None,
        add_reader=lambda reader: None,
        events=SimpleNamespace(emit=lambda kind, **fields: None),
    )
    return manager, CommittedStream(manager, StatefulDataLoader(dataset, batch_size=2), epochs=3, groups=1)


@pytest.mark.parametrize(("kept", "first_read"), [("state_dict", 34), ("reader_states", 20)])
def test_a_stream_continues_from_the_stored_state(kept, first_read):
    dataset = Numbers()
    manager, data = stream(dataset, STORED["reader_states"] if kept == "reader_states" else {})
    if kept == "state_dict":
        data.load_state_dict(STORED["state_dict"])
    trained = []
    for batch in data:
        trained += batch.tolist()
        manager.positions.update(data.positions())
        data.step_ended()
    assert trained == [*range(34, 100), *range(100)]
    assert dataset.read[0] == first_read
    assert data.state_dict()["format"] == FORMAT


def test_a_torchtitan_reader_continues_from_the_stored_state():
    layout, states = from_stored(STORED["reader_states_of_rank_0"])
    assert layout == [1, 1, 1, 1, 1, 1, 0]
    assert from_stored(to_stored(layout, states)) == (layout, states)
    dataset = Numbers()
    loader = StatefulDataLoader(dataset, batch_size=2)
    reader = CheckedReader(loader, "0", print, saver=loader, epochs=1, note_every=10, state_every=10)
    reader.adopt(states, bare=True)
    reader.seek(24)
    assert next(reader)[0].tolist() == [48, 49]
    assert dataset.read[0] == 40


def test_newer_formats_are_refused():
    newer, message = {"format": FORMAT + 1}, f"format version {FORMAT + 1}"
    with pytest.raises(FormatError, match=message):
        stream(Numbers(), {})[1].load_state_dict(newer)
    with pytest.raises(FormatError, match=message):
        next(stream(Numbers(), {name: [1, json.dumps(newer)] for name in STORED["positions"]})[1])
    with pytest.raises(FormatError, match=message):
        from_stored(json.dumps(newer))


@pytest.mark.parametrize("check", ["{damaged", '{"format":2,"state":"text","tensors":[]}'])
def test_a_damaged_check_entry_costs_only_the_comparison(check, caplog):
    loader = StatefulDataLoader(Numbers(), batch_size=2)
    reader = CheckedReader(loader, "0", print, saver=loader, epochs=1, note_every=10, state_every=10)
    reader.adopt({"0 (check)": [16, check]})
    reader.seek(24)
    assert next(reader)[0].tolist() == [48, 49]
    assert "is not compared" in caplog.text
