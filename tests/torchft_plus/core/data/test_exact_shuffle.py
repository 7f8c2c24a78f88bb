"""A shuffled Hugging Face stream resumes exactly from a small state. The oracle is the stock stream."""

import itertools
import json
import pickle

import datasets
import pytest
from datasets.distributed import split_dataset_by_node

from torchft_plus.core.data.streams.exact_shuffle import is_exact, make_exact
from torchft_plus.core.data.streams.reader_state import from_json, to_json

ROWS = 400


def tables(first=0, count=ROWS):
    numbers = range(first, first + count)
    columns = {"n": list(numbers), "text": [str(n) for n in numbers]}
    return datasets.Dataset.from_dict(columns).to_iterable_dataset(num_shards=4)


def single_rows(count):
    return datasets.IterableDataset.from_generator(numbered, gen_kwargs={"count": count})


def numbered(count):
    return ({"n": n} for n in range(count))


def pairs(batch):
    return {"n": [sum(batch["n"][at : at + 2]) for at in range(0, len(batch["n"]), 2)]}


def in_epoch(stream, epoch):
    stream.set_epoch(epoch)
    return stream


STREAMS = {
    "tables": lambda: tables(count=1300).shuffle(seed=1, buffer_size=12),
    "rows": lambda: single_rows(1300).shuffle(seed=1, buffer_size=12),
    "then packed": lambda: (
        tables().shuffle(seed=2, buffer_size=25).map(pairs, batched=True, batch_size=7, remove_columns="text")
    ),
    "filtered twice": lambda: (
        tables()
        .shuffle(seed=3, buffer_size=20)
        .filter(lambda row: row["n"] % 7)
        .shuffle(seed=4, buffer_size=9)
    ),
    "one rank in a later epoch": lambda: in_epoch(
        split_dataset_by_node(tables().shuffle(seed=5, buffer_size=16), 1, 2), 3
    ),
    "mixed": lambda: datasets.interleave_datasets(
        [tables(first).shuffle(seed=6, buffer_size=10) for first in (0, ROWS)], [0.8, 0.2], seed=7
    ),
    "buffer larger than the data": lambda: tables().take(90).shuffle(seed=8, buffer_size=500),
}


def noting(rows):
    return lambda row: rows.append(row) or row


def exact(stream):
    make_exact(stream)
    return stream


def test_the_installed_version_is_supported():
    assert is_exact()


@pytest.mark.parametrize("kind", STREAMS)
def test_a_chain_of_restored_streams_has_the_stock_order(kind):
    expected, rows, state = list(STREAMS[kind]()), [], None
    for end in (1, len(expected) * 6 // 10, len(expected) * 9 // 10, len(expected) - 3, len(expected) + 1):
        stream = exact(STREAMS[kind]())
        if state is not None:
            stream.load_state_dict(from_json(state))
        rows += itertools.islice(stream, end - len(rows))
        state = to_json(stream.state_dict())
    assert rows == expected


def test_restoring_reads_a_bounded_number_of_rows_and_maps_none_again():
    read, mapped = [], []

    def make():
        rows = single_rows(10**9)
        return exact(rows.map(noting(read)).shuffle(seed=0, buffer_size=50).map(noting(mapped)))

    stream = make()
    rows = iter(stream)
    for count in (3000, 12000):
        list(itertools.islice(rows, count))
        restored, state = make(), stream.state_dict()
        restored.load_state_dict(state)
        expected = next(rows)
        read.clear(), mapped.clear()
        assert next(iter(restored)) == expected
        # datasets 4 draws its random numbers 1,000 at a time.
        assert len(read) < 1000 + 15 * 50 and len(mapped) == 1 and len(json.dumps(state)) < 2000


@pytest.mark.parametrize("kind", ["tables", "rows"])
def test_a_state_of_the_stock_stream_continues_as_it_does_there(kind):
    used, stock, own = STREAMS[kind](), STREAMS[kind](), exact(STREAMS[kind]())
    list(itertools.islice(used, 100))
    for stream in (stock, own):
        stream.load_state_dict(used.state_dict())
    assert list(own) == list(stock)


def test_other_streams_keep_their_stages_and_a_worker_can_unpickle_ours():
    shared = STREAMS["tables"]()
    before, own = json.dumps(shared.state_dict()), exact(shared.remove_columns("text"))
    assert next(iter(pickle.loads(pickle.dumps(own))))["n"] == next(iter(shared))["n"]
    assert "anchor" not in before + json.dumps(shared.state_dict())
