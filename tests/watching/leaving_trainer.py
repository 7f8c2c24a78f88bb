"""Trains until it is asked to leave or has done STEPS, shuts its Manager down, and then ends as ENDING says."""

import contextlib
import os
import sys
import time

import torch

import torchft_plus as ft
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.services import job_of


def main():
    torch.manual_seed(0)
    manager, model = ft.Manager(ft.ProcessGroupGloo()), torch.nn.Linear(4, 1)
    manager.state.register_module("model", model)
    wrapped = ft.DistributedDataParallel(manager, model)
    optimizer = ft.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    ending = os.environ["ENDING"]
    with contextlib.suppress(SystemExit):
        sys.exit(9)
    try:
        while manager.current_step() < int(os.environ["STEPS"]):
            optimizer.zero_grad()
            wrapped(torch.randn(8, 4)).square().mean().backward()
            optimizer.step()
            time.sleep(0.02)
        if code := os.environ.get("DIFFERENCE"):
            job_of(manager).differences.report(Reservation(Code(code), "it differed"), "the cause")
    finally:
        if ending != "no shutdown":
            manager.shutdown()
        if ending == "raise":
            raise KeyError("the checkpoint folder")
    return 0 if ending == "no shutdown" else int(ending)


if __name__ == "__main__":
    sys.exit(main())
