"""Writes the entry of a TorchTitan checkpoint of step 4, whose run has skipped the data of step 2 and will skip 9 and 10.

PYTHONPATH=CHECKOUT python tests/compat/stored_skips.py tests/compat/fixtures/RELEASE
"""

import sys
from pathlib import Path

from torchft_plus.core.manager.record_encoding import with_cuts_from, with_skipped_spans
from torchft_plus.titan.training.checkpoint import SavedHead

SPANS = [range(2, 3), range(9, 11)]
CUTS = {2: 2, 14: 4}
"""A step has two batches."""

if __name__ == "__main__":
    values = with_cuts_from(with_skipped_spans({}, SPANS), 0, CUTS)
    head = SavedHead(4, 1, positions={"0": 8}, virtual_groups=1, run_values=values)
    Path(sys.argv[1], "titan_skips.json").write_text(head.to_text() + "\n")
