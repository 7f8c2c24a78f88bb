"""``torchft_handles.py LIGHTHOUSE``: two manager servers of torchft 0.3, of two ranks each, ask for a quorum.

Prints the handles that each rank gets back, as JSON. It loads only torchft's native module, which needs no torch.
"""

from __future__ import annotations

import importlib
import importlib.util
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

RANKS = 2
LIMIT = timedelta(seconds=60)


def main() -> None:
    sys.modules["torchft"] = importlib.util.module_from_spec(importlib.util.find_spec("torchft"))
    native = importlib.import_module("torchft._torchft")
    servers = {
        name: native.ManagerServer(
            replica_id=name,
            lighthouse_addr=sys.argv[1],
            hostname="127.0.0.1",
            bind="127.0.0.1:0",
            store_addr="127.0.0.1:1",
            world_size=RANKS,
            heartbeat_interval=timedelta(milliseconds=100),
            connect_timeout=LIMIT,
            quorum_retries=0,
        )
        for name in "ab"
    }

    def ask(name: str, rank: int) -> list[str]:
        quorum = native.ManagerClient(servers[name].address(), LIMIT)._quorum(
            group_rank=rank,
            step=0,
            checkpoint_metadata="",
            shrink_only=False,
            timeout=LIMIT,
            commit_failures=0,
            init_sync=True,
            reconfigure_handle=f"{name}{rank}",
        )
        return quorum.reconfigure_handles

    with ThreadPoolExecutor(len(servers) * RANKS) as pool:
        calls = {f"{name}{rank}": pool.submit(ask, name, rank) for name in servers for rank in range(RANKS)}
    print(json.dumps({caller: call.result() for caller, call in calls.items()}))
    for server in servers.values():
        server.shutdown()


if __name__ == "__main__":
    main()
