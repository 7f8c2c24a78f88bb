"""One rank of a group for ``forked_groups.run_rl``: ``rl_worker.py CASE OPTIONS``."""

import json
import os
import runpy
import signal
import sys
import time
from pathlib import Path

import torch

from torchft_plus import Manager
from torchft_plus.core.manager.control.system import System
from torchft_plus.core.state.joiner.catch_up import CatchUp

EXAMPLE = Path(__file__).parents[2] / "docs/examples/ppo_cartpole.py"
REPLAYED_STEPS = 5


def disturb(manager):
    """Kill replica_1 before the step ``kill``. The others then wait until it is about to join."""
    start_step, folder = manager.start_step, Path(OPTIONS["folder"])
    is_victim, was_killed = manager.replica_id() == "replica_1", (folder / "killed").exists()

    def start():
        step = manager.current_step()
        if not is_victim and step == OPTIONS["kill"]:
            (folder / "committed").touch()
        if is_victim and was_killed:
            (folder / "back").touch()
        elif is_victim and step == OPTIONS["kill"]:
            while not (folder / "committed").exists():  # Otherwise the others may repeat the last step alone.
                time.sleep(0.002)
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif (
            step > OPTIONS["kill"]
            and manager.quorum_size() < OPTIONS["groups"]
            and step < OPTIONS["steps"] - 1
        ):
            with manager.phase("waiting"):
                while not (folder / "back").exists():
                    time.sleep(0.01)
                time.sleep(0.05 * (step - OPTIONS["kill"]))
        return start_step()

    manager.start_step = start
    return manager


def slow_down_fetches():
    """Let a fetch last until some steps are recorded. If it lasts longer, the steps slow down, so that it ends in time."""
    fetch_state, record, recorded = System.fetch_state, CatchUp.record, set()

    def count(self, optimizers, head=None, *arguments, **named):
        recorded.add(head)
        time.sleep(0.02 * max(0, len(recorded) - REPLAYED_STEPS - 2) ** 2)
        record(self, optimizers, head, *arguments, **named)

    def fetch(*arguments, **named):
        report, deadline = fetch_state(*arguments, **named), time.monotonic() + 20
        while len(recorded) < REPLAYED_STEPS and time.monotonic() < deadline:
            time.sleep(0.002)
        return report

    System.fetch_state, CatchUp.record = staticmethod(fetch), count


def ppo(manager):
    from torchrl.collectors import Collector
    from torchrl.objectives import ClipPPOLoss
    from torchrl.objectives.value import GAE

    from torchft_plus.rl.torchrl import Learner

    example = runpy.run_path(str(EXAMPLE))
    example["make_env"].__globals__["ENVS"] = OPTIONS["frames"] // 32
    actor, critic = example["make_networks"]()
    loss = ClipPPOLoss(actor, critic, entropy_coeff=0.0, normalize_advantage=True)
    advantage = GAE(gamma=0.98, lmbda=0.9, value_network=critic)
    learner = Learner(manager, loss, torch.optim.Adam(loss.parameters(), 2e-3), max_norm=1.0)
    collector, seen = Collector(example["make_env"], actor, frames_per_batch=OPTIONS["frames"]), {}
    for round in learner.rounds(collector, updates=OPTIONS["updates"], stop=OPTIONS["steps"]):
        if round.data is not None:
            weights = torch.cat([one.detach().flatten() for one in actor.parameters()])
            seen[manager.current_step()] = (weights, round.data["observation"].clone())
            round.data["next", "reward"] *= 0.03
            with torch.no_grad():
                advantage(round.data)
        for batch in round.batches(OPTIONS["frames"] // 2):
            learner.update(batch)
    moments = critic.module[0]
    return {
        "state": dict(loss.named_parameters()),
        "seen": seen,
        "moments": moments.sums,
        "clip": loss.clip_epsilon,
    }


def stock_trainer(manager):
    from rl_trainers import make_trainer, state_of

    from torchft_plus.rl.torchrl import replicate

    trainer = make_trainer(OPTIONS["algorithm"], OPTIONS["steps"])
    replicate(trainer, manager)
    initial = [one.detach().clone() for one in trainer.collector.policy.parameters()]
    trainer.train()
    acts_as_at_first = all(map(torch.equal, initial, trainer.collector.policy.parameters()))
    return {"state": state_of(trainer), "acts_as_at_first": acts_as_at_first}


def openrlhf(manager):
    from rl_openrlhf import train

    return train(manager, OPTIONS)


if __name__ == "__main__":
    CASE, OPTIONS = sys.argv[1], json.loads(sys.argv[2])
    if CASE == "openrlhf" or os.environ["WORLD_SIZE"] != "1":
        torch.distributed.init_process_group("gloo")
    if CASE != "openrlhf":
        slow_down_fetches()
    MANAGER = disturb(Manager())
    RESULT = globals()[CASE](MANAGER) | {"obstacles": MANAGER.state.obstacles_to_catch_up()}
    MANAGER.shutdown()
    torch.save(RESULT, Path(OPTIONS["folder"], f"{MANAGER.replica_id()}.{os.environ['RANK']}.pt"))
