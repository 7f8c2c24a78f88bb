from __future__ import annotations

import multiprocessing
import os

from hypothesis import HealthCheck, settings
from seeding import RANDOM_SEED

pytest_plugins = ["forbid_skips", "pytester"]

# No deadline: on a busy machine an example of a millisecond sometimes takes a second.
# No database: a run must not depend on the runs before it.
settings.register_profile(
    "ours",
    derandomize=RANDOM_SEED is None,
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("ours")

# torch's store looks up the names of its peers; a resolver that drops a query would cost 5 s now and then.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")

# A test process has one fork server. What it has imported costs none of its hundreds of children four seconds.
multiprocessing.set_forkserver_preload(
    [
        "pytest",
        "torch._dynamo",
        "torch.distributed.fsdp",
        "torch.distributed.tensor",
        "torchft_plus.torchft_api.manager",
    ]
)
