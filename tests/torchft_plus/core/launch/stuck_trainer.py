"""A trainer without torch that serves its stacks, and gets stuck as STUCK says: "python", "gil", "stop" or "early".

Rank 1 of replica_1 gets stuck. The other ranks wait until they are ended. Rank 0 of replica_1 logs that it is
overdue once the test has created the file "report", and then exits if STUCK_LEADER says so.
"""

import ctypes
import os
import signal
import sys
import threading
import time
from pathlib import Path

from lighthouse.common.events import EventLog
from torchft_plus.core.process import own_stacks

REPLICA, RANK, HOW = os.environ["REPLICA_ID"], int(os.environ["RANK"]), os.environ["STUCK"]
NAME, FOLDER = f"{REPLICA}.{RANK}", Path(os.environ["TORCHFT_PLUS_EVENTS"]).parent
log = EventLog.from_environment(NAME, NAME)


def wait_for(name: str) -> None:
    while not (FOLDER / name).exists():
        time.sleep(0.05)


def prefetch() -> None:
    threading.Event().wait()


def läuft_fest() -> None:
    log.emit("warning", text="in place")
    if HOW == "gil":
        ctypes.PyDLL(None).pause()
    elif HOW == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        threading.Event().wait()
    log.emit("warning", text="the hang was interrupted")


def report() -> None:
    wait_for("report")
    log.emit("overdue", step=1, ranks=[1], phase="compute", limit_s=1.0, reason="")
    if os.environ.get("STUCK_LEADER") == "exits":
        os._exit(75)


is_stuck = NAME == "replica_1.1" and not (FOLDER / "report").exists()
if not (is_stuck and HOW == "early"):
    own_stacks.serve(REPLICA, RANK)
log.emit("start", pid=os.getpid(), incarnation=os.environ["TORCHFT_PLUS_INCARNATION"], group_rank=RANK)
log.emit("commit", step=1, quorum_id=7, contributors=2, contributed=True, retries=0, scalars={})
if is_stuck:
    threading.Thread(target=prefetch, daemon=True).start()
    läuft_fest()
if NAME == "replica_1.0" and not (FOLDER / "report").exists():
    threading.Thread(target=report, daemon=True).start()
log.emit("warning", text="in place")
threading.Event().wait(120)
sys.exit(1)
