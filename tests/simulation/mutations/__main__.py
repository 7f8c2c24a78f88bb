"""Records the first seed that finds each planted bug.

PYTHONPATH=tests:tests/simulation:tests/lighthouse python -m mutations NAME...
"""

import json
import sys

import pytest

from mutations import MUTATIONS
from mutations.registry import SEEDS_FILE

SEEDS = 500

if __name__ == "__main__":
    by_name = {one.name: one for one in MUTATIONS}
    for name in sys.argv[1:]:
        with pytest.MonkeyPatch.context() as monkeypatch:
            by_name[name].patch(monkeypatch)
            seed = next(filter(by_name[name].fails, range(SEEDS)), None)
        if seed is None:
            sys.exit(f"none of {SEEDS} seeds finds {name}: give it a schedule")
        seeds = json.loads(SEEDS_FILE.read_text()) | {name: seed}
        SEEDS_FILE.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
        print(name, seed, flush=True)
