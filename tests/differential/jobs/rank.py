"""One rank of a job: ``PLAN=FILE.json rank.py``. It reports each batch to the test, and uses torchft_plus only to inject a NaN."""

import ctypes
import importlib
import json
import math
import multiprocessing
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch

from differential.jobs import NAN_STEP
from differential.jobs.work import Work
from differential.traits import Case

_ANSWER_DEADLINE_S = 900
_SLICE_S = 0.1


class Job:
    """What a script knows of its case."""

    def __init__(self, plan):
        self.case = Case(**plan["case"])
        self.folder = Path(plan["folder"])
        self.output = self.folder / "output"
        """What the script writes here is compared."""
        self.assets = Path(plan["assets"])
        self.shards = plan["shards"] and Path(plan["shards"])
        sys.path.append(str(self.assets))
        self.spelled = importlib.import_module(f"script_{self.case.spelling}")
        """See ``spellings.py``."""
        self.run_file = plan["run_file"]
        self.is_stock = "REPLICA_ID" not in os.environ
        self.is_ported = not self.is_stock and not self.case.front_end.startswith("patched_")
        self.on_cpu = self.case.device == "cpu"
        self.counts_work = plan["counts_work"]
        """Whether the model has many tensors, and each process notes its work beside the plan."""
        self._work = Work(Path(os.environ["PLAN"]).parent, self.on_cpu) if self.counts_work else None
        is_faulty = (os.environ.get("REPLICA_ID"), int(os.environ["RANK"])) == (
            "replica_1",
            self.case.ranks - 1,
        )
        self._owes_nan = self.case.nan and is_faulty
        self._test = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._test.bind("")
        self._test.connect(plan["address"])
        self._test.settimeout(_ANSWER_DEADLINE_S)

    def report_start(self):
        """Call where a real script would read its model from disk, which some ranks finish long after others."""
        if self.case.condition == "gil_pause":
            orders = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            orders.bind(self._test.getsockname() + b"gil")
            threading.Thread(target=_hold_gil_on_order, args=[orders], daemon=True).start()
        self.report(0, [])

    def report(self, step, samples):
        """Report a batch of a step, which counts from 1, and wait until the test lets this rank go on."""
        group = int(os.environ.get("REPLICA_ID", "0").rpartition("_")[2])
        if self._work:
            self._work.note(group, step)
        report = [group, int(os.environ["RANK"]), os.getpid(), step, samples]
        self._test.send(json.dumps(report).encode())
        self._await_answer()
        if self._owes_nan and step == NAN_STEP:
            from torchft_plus.core.manager.injected import faults

            self._owes_nan = False
            faults.scale_next_backward(math.nan)

    def _await_answer(self):
        """Wait in slices. A thread that starts another one can take a signal, and only this thread runs its handler."""
        end_s = time.monotonic() + _ANSWER_DEADLINE_S
        while not select.select([self._test], [], [], _SLICE_S)[0]:
            assert time.monotonic() < end_s, "the test has not let this rank go on"
        self._test.recv(16)


def _hold_gil_on_order(orders):
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # A signal would end the sleep.
    with orders:
        ctypes.PyDLL(None).sleep(int(orders.recv(16)))


def main(plan):
    job = Job(plan)
    if job.case.clears_output and os.environ["RANK"] == "0":
        subprocess.run(["find", job.output, "-mindepth", "1", "-delete"], check=False, timeout=300)
    torch.backends.cudnn.enabled = False  # The fake CUDA has none.
    # The stock job's ranks are children of multiprocessing, and so fork their workers anyway. Ours would not.
    multiprocessing.set_start_method("fork", force=True)
    os.environ.update(plan["variables"])
    kind = "with" if job.case.windows == "none" else "windows_of"
    script = importlib.import_module(f"differential.jobs.{kind}_{job.case.stock_job().front_end}")
    if job.is_stock:
        # The group must outlive torch's DDP. As its last owner, DDP would hold the GIL while it joins gloo's
        # threads, and deadlock if one of them still needs the GIL to free the last all-reduce.
        torch.distributed.destroy_process_group = lambda group=None: None
    script.train(job)
    if job.is_stock:
        torch.distributed.barrier()
        assert "torchft_plus.core.manager" not in sys.modules, "the stock job has imported the product"
    return 0


if __name__ == "__main__":
    plan = json.loads(Path(os.environ["PLAN"]).read_text())
    if plan["case"]["spelling"] == "main":
        sys.exit(main(plan))
    main(plan)
