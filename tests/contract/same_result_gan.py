"""A GAN, which takes two steps for each batch. All groups get equal batches, so the result is that of one process."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader

BATCHES, EPOCHS = 12, 3


def make_parts(groups):
    torch.manual_seed(0)
    maker, critic = (nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, width)) for width in (4, 1))
    loader = DataLoader(torch.randn(4 * BATCHES, 4).repeat_interleave(groups, 0), 4)
    return maker, critic, *(torch.optim.Adam(one.parameters(), 0.003) for one in (maker, critic)), loader


def update(maker, critic, for_maker, for_critic, real):
    noise = (37 * real).cos()
    for_critic.zero_grad()
    with torch.no_grad():
        fake = maker(noise)
    scores = critic(torch.cat([real, fake]))
    (softplus(-scores[:4]) + softplus(scores[4:])).mean().backward()
    for_critic.step()
    for_maker.zero_grad()
    softplus(-critic(maker(noise))).mean().backward()
    for_maker.step()


def weights(maker, critic, *_):
    return {
        "weights": torch.cat([one.detach().flatten() for one in (*maker.parameters(), *critic.parameters())])
    }


def plain_torch():
    *parts, loader = make_parts(1)
    for real in list(loader) * EPOCHS:
        update(*parts, real)
    return weights(*parts)


def wait_for(condition):
    deadline = time.monotonic() + 50
    while not condition():
        assert time.monotonic() < deadline, "the other group did not arrive"
        time.sleep(0.02)


def main(options):
    import torchft_plus as ft

    folder, manager = Path(options["folder"]), ft.Manager()
    *parts, loader = make_parts(options["groups"])
    parts = ft.prepare(manager, *parts)
    if options["loop"] == "loader":
        loader = ft.prepare(manager, loader)
        batches = (real for _ in loader.epochs(EPOCHS) for real in loader)
    else:
        table = list(make_parts(1)[-1])
        batches = (table[step // 2 % BATCHES] for step in manager.steps(2 * BATCHES * EPOCHS))
    if options.get("no_replay"):
        constant = {"tensor": torch.zeros(1)}
        manager.state.register_tensors("no replay", lambda: constant)
    if (folder / "fault-0").exists():
        wait_for((folder / "paused").exists)
    for real in batches:
        update(*parts, real)
        if (
            manager.replica_id() == "replica_1"
            and manager.current_step() >= 10
            and not (folder / "fault-0").exists()
        ):
            (folder / "fault-0").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if manager.quorum_size() == 1 and not (folder / "paused").exists():
            # A request to join during this pause takes effect after the critic's step.
            (folder / "paused").touch()
            wait_for(
                lambda: "replica_1 wants to join" in (folder / "run/events/replica_0.0.jsonl").read_text()
            )
        elif manager.num_participants() == 1:
            time.sleep(0.3)  # Leave time for the recovery.
    torch.save(weights(*parts), folder / f"result-{manager.replica_id()}.pt")
    manager.shutdown()


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
