"""TorchRL's own trainers, with tiny networks. Each takes two updates for each batch."""

import warnings

import torch
from tensordict.nn import NormalParamExtractor, TensorDictModule, TensorDictSequential
from torch import nn
from torchrl import modules, objectives
from torchrl.collectors import Collector
from torchrl.data import LazyTensorStorage, SamplerWithoutReplacement, TensorDictReplayBuffer
from torchrl.envs import GymEnv
from torchrl.trainers import algorithms
from torchrl.trainers.algorithms.td3 import TD3OptimizationStepper

FRAMES = 4


def mlp(inputs, outputs):
    return modules.MLP(inputs, outputs, num_cells=[8])


def make_trainer(algorithm, steps, **options):
    warnings.filterwarnings("ignore", ".*experimental/prototype")
    torch.manual_seed(0)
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
        loss = objectives.SACLoss(policy, critic)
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
