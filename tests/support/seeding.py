"""Seeds are fixed, unless ``scripts/test --long`` has drawn one and set TEST_SEED."""

import os

RANDOM_SEED = int(os.environ["TEST_SEED"]) if os.environ.get("TEST_SEED") else None
FIRST_SEED = RANDOM_SEED or 0
"""The first of the seeds that the simulator and the fuzzer play."""
