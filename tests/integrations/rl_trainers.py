"""TorchRL's own trainers, with tiny networks. Each takes two updates for each batch."""

import copy
import warnings

import torch
from tensordict import TensorDict
from tensordict.nn import NormalParamExtractor, TensorDictModule, TensorDictSequential
from torch import nn
from torchrl import modules, objectives
from torchrl.collectors import Collector
from torchrl.data import LazyTensorStorage, SamplerWithoutReplacement, TensorDictReplayBuffer
from torchrl.envs import GymEnv
from torchrl.trainers import Trainer, algorithms
from torchrl.trainers.algorithms.td3 import TD3OptimizationStepper
from torchrl.trainers.trainers import ReplayBufferTrainer, UpdateWeights

FRAMES = 4
NARROW_ALPHA = {"min_alpha": 0.9999, "max_alpha": 1.0001}
"""Bounds that the temperature crosses in the first update."""


def mlp(inputs, outputs):
    return modules.MLP(inputs, outputs, num_cells=[8])


def trainer_with_hooks(steps):
    """Discrete SAC on the base class, with methods as hooks. The collector acts with a copy of the weights."""
    env = GymEnv("CartPole-v1")
    logits = TensorDictModule(mlp(4, 2), ["observation"], ["logits"])
    actor = modules.ProbabilisticActor(logits, ["logits"], distribution_class=modules.OneHotCategorical)
    greedy = modules.EGreedyModule(env.action_spec, annealing_num_steps=1000)
    critic = TensorDictModule(mlp(4, 2), ["observation"], ["action_value"])
    loss = objectives.DiscreteSACLoss(actor, critic, action_space="one-hot", num_actions=2, **NARROW_ALPHA)
    policy, optimizer = TensorDictSequential(actor, greedy), torch.optim.Adam(loss.parameters())
    collector = Collector(env, copy.deepcopy(policy), frames_per_batch=FRAMES)
    trainer = Trainer(
        collector=collector,
        total_frames=FRAMES * steps // 2,
        frame_skip=1,
        optim_steps_per_batch=2,
        loss_module=loss,
        optimizer=optimizer,
        progress_bar=False,
    )
    trainer.greedy_module = greedy
    buffer = ReplayBufferTrainer(TensorDictReplayBuffer(storage=LazyTensorStorage(500), batch_size=4))
    buffer.register(trainer)
    trainer.register_op("post_optim", objectives.HardUpdate(loss, value_network_update_interval=3).step)
    trainer.register_op("post_optim", torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99).step)
    trainer.register_op("post_steps", greedy.step, frames=FRAMES)
    UpdateWeights(collector, 1000, lambda: TensorDict.from_module(policy)).register(trainer)
    return trainer


def make_trainer(algorithm, steps, **options):
    warnings.filterwarnings("ignore", ".*experimental/prototype")
    torch.manual_seed(0)
    if algorithm == "hooks":
        return trainer_with_hooks(steps)
    env = GymEnv("CartPole-v1" if algorithm in ("dqn", "ppo") else "Pendulum-v1")
    critic = modules.ValueOperator(mlp(4, 1), ["observation", "action"])
    own = {"optim_steps_per_batch": 2, "clip_norm": 0.5, "enable_logging": False}
    own["replay_buffer"] = TensorDictReplayBuffer(storage=LazyTensorStorage(500), batch_size=4)
    warm = 3 * FRAMES
    if algorithm == "dqn":
        actor = modules.QValueActor(mlp(4, 2), spec=env.action_spec)
        own["greedy_module"] = modules.EGreedyModule(env.action_spec, annealing_num_steps=1000)
        policy = TensorDictSequential(actor, own["greedy_module"])
        loss = objectives.DQNLoss(actor, action_space=env.action_spec, delay_value=True)
        own["target_net_updater"] = objectives.HardUpdate(loss, value_network_update_interval=3)
    elif algorithm == "sac":
        network = TensorDictModule(
            nn.Sequential(mlp(3, 2), NormalParamExtractor()), ["observation"], ["loc", "scale"]
        )
        policy = modules.ProbabilisticActor(
            network, ["loc", "scale"], spec=env.action_spec, distribution_class=modules.TanhNormal
        )
        loss = objectives.SACLoss(policy, critic, **NARROW_ALPHA)
        own["target_net_updater"] = objectives.SoftUpdate(loss, tau=0.1)
    elif algorithm == "td3":
        policy = modules.Actor(nn.Sequential(mlp(3, 1), nn.Tanh()), spec=env.action_spec)
        loss = objectives.TD3Loss(policy, critic, action_spec=env.action_spec)
        own["target_net_updater"] = objectives.SoftUpdate(loss, tau=0.1)
        parts = (loss.actor_network_params, loss.qvalue_network_params)
        own["optimization_stepper"] = TD3OptimizationStepper(
            *(torch.optim.Adam(one.parameters()) for one in parts)
        )
    else:
        logits = TensorDictModule(mlp(4, 2), ["observation"], ["logits"])
        policy = modules.ProbabilisticActor(
            logits, ["logits"], distribution_class=modules.OneHotCategorical, return_log_prob=True
        )
        loss, warm = objectives.KLPENPPOLoss(policy, modules.ValueOperator(mlp(4, 1), ["observation"])), 0
        own |= {"optim_steps_per_batch": None, "num_epochs": 1, "enable_logging": True}
        own["replay_buffer"] = TensorDictReplayBuffer(
            storage=LazyTensorStorage(FRAMES), sampler=SamplerWithoutReplacement(), batch_size=2
        )
    if algorithm != "td3":
        own["optimizer"] = torch.optim.Adam(loss.parameters())
    if algorithm == "ppo":
        own["lr_scheduler"] = torch.optim.lr_scheduler.ExponentialLR(own["optimizer"], 0.9)
    return getattr(algorithms, f"{algorithm.upper()}Trainer")(
        collector=Collector(env, policy, frames_per_batch=FRAMES, init_random_frames=warm),
        total_frames=FRAMES * steps // 2 + max(0, warm - FRAMES),
        frame_skip=1,
        loss_module=loss,
        progress_bar=False,
        **own | options,
    )


def schedules_of(trainer):
    """Everything that follows from the number of batches and updates."""
    stepper = trainer._modules.get("optimization_stepper")
    optimizers = (
        [trainer.optimizer] if trainer.optimizer else [stepper.optimizer_actor, stepper.optimizer_critic]
    )
    return {
        "frames": trainer.collected_frames,
        "steps": [int(next(iter(one.state.values()))["step"]) for one in optimizers],
        "rates": [one.param_groups[0]["lr"] for one in optimizers],
        "eps": round(float(trainer.greedy_module.eps), 4) if hasattr(trainer, "greedy_module") else 0,
    }


def state_of(trainer):
    loss = trainer.loss_module
    tensors = dict(loss.named_parameters()) | dict(loss.named_buffers())
    return {name: one.detach().clone() for name, one in tensors.items()} | schedules_of(trainer)
