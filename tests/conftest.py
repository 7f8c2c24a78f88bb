from __future__ import annotations

import multiprocessing
import os

# torch's store looks up the names of its peers; a resolver that drops a query would cost 5 s now and then.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")

# A test process has one fork server. What it has imported costs none of its hundreds of children four seconds.
multiprocessing.set_forkserver_preload(
    [
        "pytest",
        "torch._dynamo",
        "torch.distributed.fsdp",
        "torch.distributed.tensor",
        "torchft_plus.manager.manager",
    ]
)
