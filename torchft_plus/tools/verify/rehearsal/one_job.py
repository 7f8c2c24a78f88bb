"""``python -m torchft_plus.tools.verify.rehearsal.one_job GROUPS PORT COMMAND...`` runs a group's rank as a rank of the stock job.

It gives the command the variables that torchrun would set for the ranks of all groups. ``PORT`` is that of the job's
store, on the machine of the launcher's own Lighthouse.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from lighthouse.common.addresses import candidates, parse_address
from torchft_plus.core.launch.host.rank_environment import with_own_python
from torchft_plus.core.process.verify_orders import STOCK_VARIABLE


def variables(of_rank: Mapping[str, str], groups: int, port: str) -> dict[str, str]:
    """Return the variables that differ from those of the group's rank."""
    ranks = int(of_rank["WORLD_SIZE"])
    per_host = int(of_rank["LOCAL_WORLD_SIZE"])
    rank = int(of_rank["REPLICA_ID"].rpartition("_")[2]) * ranks + int(of_rank["RANK"])
    return {
        STOCK_VARIABLE: str(ranks),
        "RANK": str(rank),
        "WORLD_SIZE": str(groups * ranks),
        "GROUP_RANK": str(rank // per_host),
        "GROUP_WORLD_SIZE": str(groups * ranks // per_host),
        "ROLE_RANK": str(rank),
        "ROLE_WORLD_SIZE": str(groups * ranks),
        "MASTER_ADDR": parse_address(candidates(of_rank["TORCHFT_LIGHTHOUSE"])[0])[0],
        "MASTER_PORT": port,
        "TORCHELASTIC_USE_AGENT_STORE": "True",
        "TORCHELASTIC_RUN_ID": "rehearsal",
    }


if __name__ == "__main__":
    words = with_own_python(sys.argv[3:])
    os.execvpe(words[0], words, os.environ | variables(os.environ, int(sys.argv[1]), sys.argv[2]))
