from __future__ import annotations

import sys
from pathlib import Path

_TESTS = Path(__file__).resolve().parents[2]
sys.path += [
    str(_TESTS / "e2e"),
    str(_TESTS / "torchft_plus"),
]  # Their cluster and rank helpers are used here too.
