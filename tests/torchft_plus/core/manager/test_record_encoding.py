"""The run record is stored under the names that releases have used, and only one module knows them."""

import json
import re
from pathlib import Path

from torchft_plus.core.manager.job.run_record import (
    CONSTANT_BATCH_SEED,
    LOADER_SEED,
    VIRTUAL_GROUPS,
    SavedProgress,
    of_whole_run,
)
from torchft_plus.core.manager.record_encoding import (
    counts_samples,
    decode_positions,
    encode_positions,
    public_positions,
)
from torchft_plus.titan.training.checkpoint import SavedHead

POSITIONS = {"0": 7, "#data: epochs ended": 1}
VALUES = {LOADER_SEED.name: 11, CONSTANT_BATCH_SEED.name: 12, VIRTUAL_GROUPS.name: 3, "a later field": 0}
STORED = POSITIONS | {"#rng seed": 11, "##rng seed": 12, "##data shares": 3, "##run: a later field": 0}


def test_each_field_has_its_released_name():
    assert encode_positions(POSITIONS, VALUES) == STORED
    assert decode_positions(STORED) == (POSITIONS, VALUES)
    assert list(filter(counts_samples, STORED)) == ["0"]


def test_scripts_see_the_loaders_seed_and_no_other_field_of_the_run():
    assert public_positions(POSITIONS, VALUES) == POSITIONS | {"#rng seed": 11}
    assert public_positions(POSITIONS, {}) == POSITIONS


def test_a_checkpoint_has_the_fields_among_its_positions():
    stored = SavedProgress(POSITIONS, run_values=VALUES).as_json()
    assert stored == {"positions": STORED, "reader_states": {}, "epochs": {}}
    progress = SavedProgress.from_json(stored)
    assert (progress.positions, progress.run_values) == (POSITIONS, VALUES)
    head = SavedHead(7, 1, 3, POSITIONS, run_values=VALUES)
    assert json.loads(head.to_text())["positions"] == STORED
    assert SavedHead.from_text(head.to_text()) == head


def test_only_the_number_of_virtual_groups_ends_with_the_data():
    assert VALUES.keys() - of_whole_run(VALUES).keys() == {VIRTUAL_GROUPS.name}


def test_only_one_module_knows_the_stored_names():
    stored_name = re.compile(r'NOT_DATA|rng seed|data shares"|"offer "|"companions"')
    sources = (Path(__file__).parents[4] / "torchft_plus").rglob("*.py")
    assert [path.name for path in sources if stored_name.search(path.read_text())] == ["record_encoding.py"]
