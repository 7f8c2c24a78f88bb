"""A trainer without torch that commits five steps, logs what a Manager would, and then runs the test's code.

``BEFORE`` is Python code for the time before the Manager, ``STEP`` follows each step, and ``AFTER`` the last. All see the names of
this module. ``SEEN`` is the launcher's folder of events, if that is not this rank's.
"""

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lighthouse.common.events import EventLog

STEPS = 5
GROUP, RANK = int(os.environ["REPLICA_ID"].removeprefix("replica_")), int(os.environ["RANK"])
EVENTS = Path(os.environ["TORCHFT_PLUS_EVENTS"])
LOG = EventLog(EVENTS / f"replica_{GROUP}.{RANK}.jsonl", f"replica_{GROUP}.{RANK}")
emit = LOG.emit


def seen(log: str, kind: str, **fields: object) -> list[dict[str, Any]]:
    """Return the matching events of a log, such as "launcher" or "replica_0.0"."""
    is_own = log == f"replica_{GROUP}.{RANK}"
    path = (EVENTS if is_own else Path(os.environ.get("SEEN", EVENTS))) / f"{log}.jsonl"
    events = map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else [])
    return [one for one in events if one["kind"] == kind and fields.items() <= one.items()]


def wait(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 50
    while not condition():
        assert time.monotonic() < deadline, "the trainer waited in vain"
        time.sleep(0.01)


def keep_moving() -> None:
    """Log signs of progress from now on. Without a Lighthouse, nothing else shows that a waiting group is not paused."""

    def run() -> None:
        while True:
            emit("phase", step=step, name="")
            time.sleep(1)

    threading.Thread(target=run, daemon=True).start()


def wait_for_exit(group: int, rank: int = 0) -> None:
    wait(lambda: seen("launcher", "exit", replica_id=f"replica_{group}", rank=rank))


def end(writer: str = "replica_0", exiting: bool = False) -> None:
    emit("end", step=step, done=True, writer=writer, exiting=exiting)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


exec(os.environ.get("BEFORE", ""))
emit("start", pid=os.getpid(), incarnation=os.environ["TORCHFT_PLUS_INCARNATION"], group_rank=RANK)
wait(lambda: seen(f"replica_{GROUP}.{RANK}", "start", pid=os.getpid()))
LIFE = len(seen(f"replica_{GROUP}.{RANK}", "start"))
# In place of the wait for a first quorum. A fork could otherwise finish before the launcher has logged its start.
wait(lambda: seen("launcher", "spawn", incarnation=os.environ["TORCHFT_PLUS_INCARNATION"]))
for step in range(1, STEPS + 1):
    if RANK == 0:
        emit("commit", step=step, quorum_id=1, contributors=2, contributed=True, retries=0, scalars={})
        emit("digest", step=step, quorum_id=1, digest="equal")
    # As in a real run, no group gets ahead of the others. A restarted one catches up.
    for other in range(int(os.environ["NUM_REPLICA_GROUPS"])):
        wait(lambda other=other, step=step: seen(f"replica_{other}.0", "commit", step=step))
    exec(os.environ.get("STEP", ""))
exec(os.environ.get("AFTER", "end()"))
sys.exit(0)
