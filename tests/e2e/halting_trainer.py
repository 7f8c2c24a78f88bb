"""The job of ``autosave_trainer.py``, in which one rank reports a difference: ``FIND`` is "GROUP RANK STEP CODE".

With ``KILL_AT``, that group's first process dies in that step, and only a later one reports. ``STOP_AT`` halts the run.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch
from autosave_trainer import EPOCHS, FOLDER, build, loader_of, loss_of

import torchft_plus as ft
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.services import job_of

KILLED = FOLDER / "killed"


def disturb(manager):
    if "FIND" not in os.environ:
        return
    group, rank, step, code = os.environ["FIND"].split()
    number = manager.current_step() + 1
    if number == int(os.environ.get("STOP_AT", "0")):
        job_of(manager).differences.report(Reservation(Code.SAME_DATA, "it differed"), "a cause to stop")
    kill_at = int(os.environ.get("KILL_AT", "0"))
    if (os.environ["REPLICA_ID"], os.environ["RANK"]) != (group, rank):
        # Leave steps for the group that returns.
        launcher = Path(os.environ["TORCHFT_PLUS_EVENTS"]) / "launcher.jsonl"
        if KILLED.exists() and launcher.read_text().count('"exit"') < 2:
            time.sleep(2)
    elif number == kill_at and not KILLED.exists():
        KILLED.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    elif number == int(step) or KILLED.exists():
        found = Reservation(Code(code), "it differed", is_known=True)
        job_of(manager).differences.report(found, "the cause", is_trained="IS_TRAINED" in os.environ)


def main(rate):
    manager = ft.Manager()
    inner, optimizer, scheduler = build(rate)
    model, optimizer, loader = ft.prepare(manager, inner, optimizer, loader_of)
    for _ in loader.epochs(EPOCHS):
        for step in loader.steps():
            disturb(manager)
            optimizer.zero_grad()
            for batch in step:
                loss_of(model, batch).backward()
            optimizer.step()
        scheduler.step()
    with manager.saving(last=True) as save:
        if save.is_writer:
            torch.save(inner.state_dict(), FOLDER / "final.pt")
    manager.shutdown()


if __name__ == "__main__":
    main(float(sys.argv[1]))
