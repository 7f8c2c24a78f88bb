"""One rank of a recorded job: ``rank.py OPTIONS``, which are a JSON object."""

import importlib
import json
import multiprocessing
import os
import sys

import torch.distributed as dist

from transparency.cases import GROUPS, Case
from transparency.recording import RECORDER, seed_by_rank


def main():
    multiprocessing.set_start_method("fork", force=True)  # The workers inherit the recorder.
    options = json.loads(sys.argv[1])
    case = Case(*options["case"])
    is_stock = "REPLICA_ID" not in os.environ
    if is_stock:
        dist.destroy_process_group = lambda group=None: (
            None
        )  # It must outlive DDP: see differential/jobs/rank.py.
    script = "plain" if case.script == "function" else case.script
    train = importlib.import_module(f"transparency.with_{script}").train
    RECORDER.begin(options["folder"], 1 if is_stock else GROUPS)
    seed_by_rank()
    train(case, is_ported=not is_stock and not case.is_patched)
    if is_stock:
        dist.barrier()


if __name__ == "__main__":
    main()
