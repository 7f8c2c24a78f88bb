"""What a worker derives from ``get_worker_info()`` varies as in the stock job, and not with failures."""

from multiprocessing import forkserver

import pytest
from support.data_world import Numbers
from torch.utils.data import DataLoader, get_worker_info

from torchft_plus import prepare
from torchft_plus.scripting.loaders.indexed.by_index import IndexLoader

BATCHES = [[0], [1], [2], [3]]


class Seeds(Numbers):
    def __getitem__(self, index):
        return f"{index} {get_worker_info().seed}"


def load(seed=0, share=0, epoch=0, start=0, **options):
    loader = IndexLoader(Seeds(4), {"num_workers": 1} | options)
    try:
        return [text for [text] in loader.load_seeded(BATCHES[start:], seed, share, epoch, start)]
    finally:
        loader.close()


@pytest.mark.slow
def test_the_seeds_of_workers_vary_with_the_run_the_rank_and_the_epoch():
    assert len({load(**change)[0] for change in ({}, {"seed": 1}, {"share": 1}, {"epoch": 1})}) == 4


@pytest.mark.slow
def test_persistent_workers_have_the_same_seeds_in_whichever_epoch_they_start():
    assert load(epoch=2, persistent_workers=True) == load(persistent_workers=True)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_a_group_that_takes_over_gives_each_batch_to_the_same_worker():
    whole = load(num_workers=2)
    assert len({text.split()[1] for text in whole}) == 2
    assert load(start=1, num_workers=2) == whole[1:]


def test_a_fork_server_imports_what_the_workers_need_beside_the_scripts_modules(manager, monkeypatch):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setattr(forkserver._forkserver, "_preload_modules", ["__main__"])
    prepare(manager, DataLoader(range(4)))
    of_script, ours = forkserver._forkserver._preload_modules
    assert of_script == "__main__" and ours.startswith("torchft_plus.scripting.loaders.")
