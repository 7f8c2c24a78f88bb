"""A TorchTitan checkpoint keeps the data that its run skips, and releases that would ignore that refuse it."""

import json
from pathlib import Path

import pytest
from stored_skips import CUTS, SPANS

from torchft_plus.core.manager.record_encoding import cut_at, skipped_spans
from torchft_plus.titan.training.checkpoint import SavedHead

STORED = sorted(Path(__file__).with_name("fixtures").glob("*/titan_skips.json"))


@pytest.mark.parametrize("path", STORED, ids=lambda path: path.parent.name)
def test_the_skipped_steps_and_the_dropped_batches_are_read(path):
    head = SavedHead.from_text(path.read_text())
    assert (head.positions, skipped_spans(head.run_values)) == ({"0": 8}, SPANS)
    assert {at: count for at in range(20) if (count := cut_at(head.run_values, at))} == CUTS
    assert json.loads(head.to_text())["format_version"] == 2

    restarted = head.without_data(1)
    assert skipped_spans(restarted.run_values) == SPANS
    assert not any(cut_at(restarted.run_values, at) for at in CUTS)
