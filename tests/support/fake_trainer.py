"""A trainer without torch: writes the event log that a real one writes, and misbehaves on request.

FAKE_PLAN is a JSON object: keys "replica_1", "replica_1.0" or "*", values a word of the match statement below; a word
followed by "@N" holds only in incarnation N of the group (counted by files in the run folder).

FAKE_TOGETHER=N: the first incarnations begin at step 0, and wait after step 1 until all N groups have committed it.
FAKE_HOLD_AT=N: each rank that takes step N waits after it until the test calls ``release``.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from lighthouse.common.events import EventLog

STEPS = int(os.environ.get("FAKE_STEPS", "20"))
STEP_S = float(os.environ.get("FAKE_STEP_S", "0.03"))
TOGETHER, HOLD_AT = (int(os.environ.get(name, "0")) for name in ("FAKE_TOGETHER", "FAKE_HOLD_AT"))
REPLICA, RANK = os.environ["REPLICA_ID"], int(os.environ["RANK"])
EVENTS = Path(os.environ["TORCHFT_PLUS_EVENTS"])


def life() -> int:
    log = EVENTS / f"{REPLICA}.{RANK}.jsonl"
    return 1 + (log.read_text().count('"start"') if log.exists() else 0)


def words(now: int) -> set[str]:
    plan: dict[str, str] = json.loads(os.environ.get("FAKE_PLAN", "{}"))
    found: set[str] = set()
    for key, value in plan.items():
        word, _, only = value.partition("@")
        if key in ("*", REPLICA, f"{REPLICA}.{RANK}") and (not only or int(only) == now):
            found.add(word)
    return found


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 60
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.01)


def furthest(group: str = "replica_*") -> int:
    steps = [0]
    for log in EVENTS.glob(f"{group}.0.jsonl"):
        for line in log.read_text().splitlines():
            event = json.loads(line) if line.endswith("}") else {}
            if event.get("kind") == "commit":
                steps.append(event["step"])
    return max(steps)


def main() -> None:
    this_life = life()
    plan = words(this_life)
    if "refuse" in plan:
        sys.exit(2)
    if "crash_at_start" in plan or f"crash_on_gpu_{os.environ.get('CUDA_VISIBLE_DEVICES')}" in plan:
        print("ValueError: the data is not there", file=sys.stderr)
        sys.exit(1)
    leave = False

    def on_term(*_: object) -> None:
        nonlocal leave
        leave = True

    signal.signal(signal.SIGTERM, signal.SIG_IGN if "ignore_sigterm" in plan else on_term)
    worker = subprocess.Popen(["sleep", "600"]) if "grandchild" in plan else None
    log = EventLog(EVENTS / f"{REPLICA}.{RANK}.jsonl", f"{REPLICA}.{RANK}")
    log.emit("start", pid=os.getpid(), incarnation=os.environ["TORCHFT_PLUS_INCARNATION"], group_rank=RANK)
    time.sleep(float(os.environ.get("FAKE_START_S", "0")) if this_life > 1 else 0)
    # A process that is slow to start in its first incarnation must not miss the step at which it is to misbehave.
    is_first = this_life == 1
    awaits_5 = is_first and plan & {"die_at_5", "exit_0_at_5", "refused_step"}
    step = 0 if "from_0" in plan or awaits_5 or (is_first and TOGETHER) else furthest()
    first = step
    if RANK == 0:
        members = [f"replica_{index}" for index in range(int(os.environ["NUM_REPLICA_GROUPS"]))]
        log.emit("quorum", quorum_id=this_life + 1, members=members, in_sync=first == 0, reason="fake")
        if first:
            log.emit("fetched", step=first, size_bytes=5_000_000, seconds=0.01)
            log.emit("in_sync", step=first)
    while step < STEPS and not leave:
        time.sleep(STEP_S)
        step += 1
        if RANK == 0:
            scalars = {"loss": 2.0 * 3.0}
            log.emit(
                "commit", step=step, quorum_id=7, contributors=2, contributed=True, retries=0, scalars=scalars
            )
        digest = f"{REPLICA if 'other_digest' in plan and step > 5 else 'same'} {step}"
        log.emit("digest", step=step, quorum_id=7, digest=digest)
        if "refused_step" in plan and step == 5:
            log.emit("refused", step=6, reason="because the plan says so")
        if "die_at_5" in plan and step == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        if "exit_0_at_5" in plan and step == 5:
            sys.exit(0)
        if step == 1 and is_first:
            wait_until(lambda: leave or all(furthest(f"replica_{index}") for index in range(TOGETHER)))
        if step == HOLD_AT:
            wait_until(lambda: leave or (EVENTS.parent / "release").exists())
        if step == STEPS and RANK:  # As in a real group, no rank ends before the last commit.
            wait_until(lambda: leave or furthest(REPLICA) == STEPS)
    log.emit("left", worker_lives=worker is not None and worker.poll() is None)
    if "long_save" in plan:
        wait_until((EVENTS.parent / "release").exists)
        time.sleep(10 * STEP_S)
        (EVENTS.parent / "saved").touch()
    if "crash_after_leaving" in plan:
        raise AttributeError("no folder")


main()
