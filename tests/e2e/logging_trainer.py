"""``logging_trainer.py FOLDER``: trains until FOLDER/stop exists, and logs everything to a file in FOLDER/shared."""

import logging
import os
import sys
import threading
import time
from pathlib import Path

import torch

import torchft_plus as ft

folder = Path(sys.argv[1])
handler = logging.FileHandler(folder / "shared/script.log")
# Like any write of the script's own, the training thread's records wait for the storage.
handler.addFilter(lambda record: record.thread != threading.main_thread().ident)
logging.basicConfig(level=logging.DEBUG, handlers=[handler, logging.StreamHandler()])
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
manager = ft.Manager()
manager.set_rank_local([])
model, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.01))
stop = folder / "stop"
while not (stop.exists() and manager.current_step() >= int(stop.read_text())):
    optimizer.zero_grad()
    model(torch.ones(1, 4)).square().mean().backward()
    optimizer.step()
    print("output " * 2_000)  # Five steps fill a pipe.
    with (folder / f"steps-{os.getpid()}").open("a") as file:
        print(manager.current_step(), file=file)
    time.sleep(0.1)
manager.shutdown()
