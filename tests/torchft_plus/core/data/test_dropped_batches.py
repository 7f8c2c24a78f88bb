"""A pass over any kind of loader gets past a row that raises in a dropped batch, or says why it cannot."""

import pytest
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus import SettingsError
from torchft_plus.core.data.streams.dropping import dropping_pass

ROWS = 12
BAD = 5


def row(index, error=TypeError):
    if index == BAD:
        raise error("a bad row")
    return index


class Indexed:
    def __init__(self, error=TypeError):
        self.error = error

    def __len__(self):
        return ROWS

    def __getitem__(self, index):
        return row(index, self.error)


class Stateless(IterableDataset):
    def __iter__(self):
        yield from map(row, range(ROWS))


class Stream(IterableDataset):
    """Counts a row before it processes that, like a Hugging Face stream below a tokenizer."""

    cursor = 0

    def __iter__(self):
        while self.cursor < ROWS:
            self.cursor += 1
            yield row(self.cursor - 1)

    def state_dict(self):
        return {"cursor": self.cursor}

    def load_state_dict(self, state):
        self.cursor = state["cursor"]


class Stuck(Stream):
    def __iter__(self):
        while self.cursor < ROWS:
            value = row(self.cursor)
            self.cursor += 1
            yield value


class WithoutCursor(Stateless):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


def read(loader, cuts):
    failed = []
    with dropping_pass(loader, 0, lambda position: cuts.get(position, 0), failed.append) as batches:
        return [one for batch in batches for one in batch], failed


def loader_of(dataset, workers=0):
    return DataLoader(
        dataset, 2, num_workers=workers, collate_fn=list, multiprocessing_context=(workers and "fork") or None
    )


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("dataset", [Indexed, Stream])
def test_the_pass_continues_after_the_row(dataset, workers):
    assert read(loader_of(dataset(), workers), {2: 1}) == ([0, 1, 2, 3, *range(6, ROWS)], [2])
    assert read(loader_of(dataset(), workers), {0: 1, 1: 2}) == ([2, 3, *range(8, ROWS)], [1])
    with pytest.raises(TypeError, match="a bad row"):
        read(loader_of(dataset(), workers), {0: 1})


def test_a_loader_that_is_a_generator_continues_from_its_state():
    class Loader(Stream):
        def __iter__(self):
            for value in super().__iter__():
                yield [value]

    assert read(Loader(), {BAD: 1}) == ([index for index in range(ROWS) if index != BAD], [BAD])


@pytest.mark.parametrize(
    ("dataset", "reason"),
    [(Stateless, "has no state_dict"), (Stuck, "does not advance"), (WithoutCursor, "does not advance")],
)
def test_a_loader_that_cannot_continue_is_refused_and_never_starts_over(dataset, reason):
    with pytest.raises(
        SettingsError, match=f"skip_data cannot get past TypeError: a bad row, because .*{reason}"
    ):
        read(loader_of(dataset()), {2: 1})


def test_an_outage_is_not_taken_for_a_dropped_batch():
    with pytest.raises(ConnectionError):
        read(loader_of(Indexed(ConnectionError)), {2: 1})
