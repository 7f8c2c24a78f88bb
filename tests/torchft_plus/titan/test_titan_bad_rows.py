"""The text datasets of torchtitan 0.2 and 0.3 continue after a null text in a dropped batch, also from a later state."""

from types import SimpleNamespace

import pytest

from torchft_plus.core.data.sources.closing import stop_workers
from torchft_plus.core.data.streams.dropping import dropping_pass

pytestmark = [pytest.mark.titan, pytest.mark.torchtitan("0.2", "0.3")]
ROWS = 24
BAD = 7


class Tokenizer:
    """A row has the tokens of one sample."""

    bos_id = eos_id = -1

    def encode(self, text, **_):
        return [int(text)] * 4


def loader_of(monkeypatch, is_stream, workers):
    import datasets
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchtitan.hf_datasets import text_datasets

    rows = datasets.Dataset.from_dict({"text": [None if row == BAD else str(row) for row in range(ROWS)]})
    config = SimpleNamespace(
        path="rows",
        loader=lambda path: rows.to_iterable_dataset() if is_stream else rows,
        sample_processor=lambda row: row["text"],
    )
    monkeypatch.setitem(text_datasets.DATASETS, "rows", config)
    dataset = text_datasets.HuggingFaceTextDataset("rows", None, Tokenizer(), seq_len=3)
    context = "fork" if workers else None
    return StatefulDataLoader(dataset, 1, num_workers=workers, multiprocessing_context=context)


def rows_in(batches):
    return [int(batch[1][0, 0]) for batch in batches]


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("is_stream", [False, True], ids=["map-style", "stream"])
def test_only_the_bad_row_is_left_out(monkeypatch, is_stream, workers):
    loader = loader_of(monkeypatch, is_stream, workers)
    with dropping_pass(loader, 0, lambda position: int(position == BAD), lambda _: None) as batches:
        first = rows_in(next(batches) for _ in range(BAD + 2))
        state = loader.state_dict()
        rest = rows_in(batches)
    stop_workers(loader)
    assert first + rest == [row for row in range(ROWS) if row != BAD]
    restored = loader_of(monkeypatch, is_stream, workers)
    restored.load_state_dict(state)
    assert rows_in(restored) == rest
    stop_workers(restored)
