"""Under exact sums, generators that a dataset or a collator keeps give the same numbers whichever process loads a batch."""

import random
from functools import partial

import numpy as np
import pytest
import torch
from support.data_world import Numbers
from torch.utils.data import get_worker_info

from torchft_plus.scripting.loaders.indexed.by_index import IndexLoader

BATCHES = [[0], [1], [2], [3]]
OF_THE_MODULE = random.Random(0)


class Augmented(Numbers):
    def __init__(self, transform):
        super().__init__(4)
        self.steps, self.loads = {"train": [transform]}, 0

    def __getitem__(self, index):
        self.loads += 1
        return float(self.steps["train"][0]())


class Masking:
    """Creates its generator in the first call, as the collators of transformers do."""

    generator = None

    def __call__(self, samples):
        self.generator = self.generator or torch.Generator().manual_seed(5)
        return [torch.rand((), generator=self.generator).item()]


def closure():
    generator = np.random.default_rng(0)
    return lambda: generator.random() + 1


def seed_worker(_):
    get_worker_info().dataset.steps["train"][0] = np.random.default_rng(get_worker_info().seed).random


LOADERS = {
    "torch": lambda: (Augmented(partial(torch.rand, (), generator=torch.Generator())), {}),
    "python": lambda: (Augmented(random.Random(0).random), {}),
    "numpy": lambda: (Augmented(np.random.RandomState(0).rand), {}),
    "closure": lambda: (Augmented(closure()), {}),
    "module": lambda: (Augmented(lambda: OF_THE_MODULE.random() + 1), {}),
    "collator": lambda: (Numbers(4), {"collate_fn": Masking()}),
    "worker": lambda: (Augmented(None), {"num_workers": 1, "worker_init_fn": seed_worker}),
}


def load(dataset, options, share=0, start=0):
    loaded = IndexLoader(dataset, options, seeds_private=True).load_seeded(
        BATCHES[start:], 0, share, 0, start
    )
    return [float(batch[0]) for batch in loaded]


@pytest.mark.parametrize("make", LOADERS.values(), ids=LOADERS)
def test_the_numbers_vary_by_batch_and_rank_but_not_with_what_was_loaded_before(make):
    whole, shared = load(*make()), make()
    assert len({*whole, *load(*shared, share=1)}) == 8
    assert load(*shared, start=2) == whole[2:]


def test_only_the_batch_that_reveals_a_generator_is_loaded_twice_and_the_generator_keeps_its_state():
    generator = random.Random(0)
    used, unused = Augmented(generator.random), Augmented(lambda: 0)
    unused.generator = generator
    load(used, {}), load(unused, {})
    assert (used.loads, unused.loads) == (5, 4) and generator.random() == random.Random(0).random()


def test_what_the_script_derives_from_its_own_seeds_is_kept():
    class Seeded(Numbers):
        once, table, loads = random.Random(1), None, 0

        def __getitem__(self, index):
            self.table = self.table or [self.once.random() for _ in range(4)]
            self.generator, self.loads = random.Random(index), self.loads + 1
            return self.table[index] + self.generator.random()

    stock, dataset = random.Random(1), Seeded(4)
    assert load(dataset, {}) == [stock.random() + random.Random(index).random() for index in range(4)]
    assert dataset.loads == 5


@pytest.mark.parametrize("kind", [random.Random, np.random.RandomState, np.random.default_rng])
def test_generators_agree_if_and_only_if_their_own_seeds_do(kind):
    def differences(seed, other):
        these, those = kind(seed), kind(other)
        return load(Augmented(lambda: these.random() - those.random()), {})

    assert not any(differences(7, 7)) and all(differences(7, 8))


def test_without_exact_sums_they_are_left_alone():
    loaded, stock = IndexLoader(Augmented(random.Random(3).random), {}), random.Random(3)
    assert [float(batch) for batch in loaded.load_seeded(BATCHES, 0, 0, 0, 0)] == [
        stock.random() for _ in BATCHES
    ]
