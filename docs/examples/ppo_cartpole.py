"""PPO on CartPole: learners in a quorum, and rollout workers that may die. Needs torchft-plus[torchrl] and gymnasium.

torchft-plus run configs/ppo_cartpole.toml

Moving trajectories is not torchft_plus's job. This example passes them through the folder in ROLLOUTS.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import gymnasium
import torch
from tensordict import TensorDict
from tensordict.nn import TensorDictModule
from torch import nn
from torchrl.collectors import Collector
from torchrl.envs import GymWrapper, RewardSum, TransformedEnv
from torchrl.modules import MLP, OneHotCategorical, ProbabilisticActor, ValueOperator
from torchrl.objectives import ClipPPOLoss
from torchrl.objectives.value import GAE

from torchft_plus import Manager
from torchft_plus.rl.torchrl import CommittedWeights, Learner, SharedMoments, policy_tensors

ENVS, FRAMES, BATCH, UPDATES = 32, 1024, 512, 8
STEPS = int(os.environ.get("STEPS", 640))
ROLLOUTS = Path(os.environ.get("ROLLOUTS", "outputs/rollouts"))
ASK_AGAIN_S = 0.8


def make_env() -> TransformedEnv:
    envs = gymnasium.vector.SyncVectorEnv(
        [lambda: gymnasium.make("CartPole-v1")] * ENVS, autoreset_mode="SameStep"
    )
    return TransformedEnv(GymWrapper(envs), RewardSum())


def make_networks() -> tuple[ProbabilisticActor, ValueOperator]:
    torch.manual_seed(0)  # Every group starts with the same parameters.
    moments = SharedMoments(4)
    logits = TensorDictModule(
        nn.Sequential(moments, MLP(4, 2, num_cells=[64, 64])), ["observation"], ["logits"]
    )
    actor = ProbabilisticActor(logits, ["logits"], distribution_class=OneHotCategorical, return_log_prob=True)
    return actor, ValueOperator(nn.Sequential(moments, MLP(4, 1, num_cells=[64, 64])), ["observation"])


def learn() -> None:
    manager = Manager()
    actor, critic = make_networks()
    loss = ClipPPOLoss(actor, critic, entropy_coeff=0.0, normalize_advantage=True)
    advantage = GAE(gamma=0.98, lmbda=0.9, value_network=critic)
    optimizer = torch.optim.Adam(loss.parameters(), 2e-3, eps=1e-5)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, STEPS)
    learner = Learner(manager, loss, optimizer, max_norm=1.0)
    weights = manager.publish("policy", policy_tensors(actor), every=None)

    def collect() -> TensorDict:
        weights.publish()
        return request(manager.current_step())

    for round in learner.rounds(collect, updates=UPDATES, stop=STEPS):
        if round.data is not None:  # A group that has just been restarted has none.
            round.data["next", "reward"] *= 0.03
            with torch.no_grad():
                advantage(round.data)
        for batch in round.batches(BATCH):
            learner.update(batch)
            if manager.committed:
                schedule.step()
    manager.shutdown()


def work() -> None:
    actor, _ = make_networks()
    weights = CommittedWeights("policy")
    collector = Collector(make_env, actor, frames_per_batch=FRAMES, weight_recv_schemes={"policy": weights})
    seed = 1000 * int(os.environ["TORCHFT_PLUS_WORKER_INDEX"]) + 100_000 * int(
        os.environ["TORCHFT_PLUS_WORKER_LIFE"]
    )
    torch.manual_seed(collector.set_seed(seed))
    collector.reset()
    rollouts = iter(collector)
    while True:  # The launcher stops the workers when the learners have finished.
        claimed, step = claim()
        collector.receive_weights()
        if weights.version.step < step:
            weights.receive(timeout=ASK_AGAIN_S)
        if weights.version.step == step:
            data = next(rollouts).exclude("collector")
            torch.save(data.to_dict(), claimed)
            claimed.rename(claimed.with_suffix(".pt"))
            returns = data["next", "episode_reward"][data["next", "done"]]
            print(f"step {step} returns", *returns.int().tolist(), flush=True)
        else:
            claimed.unlink()


def request(step: int) -> TensorDict:
    """Ask the workers for rollouts with the weights of ``step``. Ask again if the worker that took the request has died."""
    name = f"{step}-{os.environ['REPLICA_ID']}-{time.time_ns()}"
    while True:
        if not any(ROLLOUTS.glob(f"{name}-*.wanted")):
            (ROLLOUTS / f"{name}-{time.time_ns()}.wanted").touch()
        until = time.monotonic() + ASK_AGAIN_S
        while time.monotonic() < until:
            for reply in ROLLOUTS.glob(f"{name}-*.pt"):
                data = TensorDict(torch.load(reply), [ENVS, FRAMES // ENVS])
                for path in [reply, *ROLLOUTS.glob(f"{name}-*.wanted")]:
                    path.unlink(missing_ok=True)
                return data
            time.sleep(0.01)


def claim() -> tuple[Path, int]:
    """Wait for a request, and return the file for the reply and the step."""
    while True:
        for wanted in ROLLOUTS.glob("*.wanted"):
            try:
                return wanted.rename(wanted.with_suffix(".claimed")), int(wanted.name.partition("-")[0])
            except FileNotFoundError:  # Another worker was faster.
                pass
        time.sleep(0.01)


if __name__ == "__main__":
    torch.set_num_threads(1)
    ROLLOUTS.mkdir(parents=True, exist_ok=True)
    work() if sys.argv[1:] == ["worker"] else learn()
