"""Our OpenRLHF mixins on real DeepSpeed, with small stand-ins for OpenRLHF, Ray and vLLM, which need GPUs."""

from concurrent.futures import Future
from types import SimpleNamespace

import torch
from torch import nn

from torchft_plus.rl.openrlhf import PublishingTrainer, PullingWorker, ReplicatedStrategy

MICRO_BATCHES, MAX_NORM = 2, 0.5
NOT_FINITE = {(1, 0), (2, 0), (2, 1)}
"""Steps and groups: one group is left out of the second step, and the third is skipped."""


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 1))


def make_optimizer(model):
    groups = [[one for one in model.parameters() if one.dim() == dim] for dim in (1, 2)]
    return torch.optim.AdamW([{"params": groups[0], "weight_decay": 0}, {"params": groups[1]}], 0.01, eps=0.1)


def make_scheduler(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.95**step)


def loss_of(model, step, group, rank, micro, dtype=torch.float32):
    generator = torch.Generator().manual_seed(1000 * step + 100 * group + 10 * rank + micro)
    inputs = torch.randn(4, 5, generator=generator).to(dtype)
    factor = torch.nan if (step, group) in NOT_FINITE and rank == micro == 0 else 1
    return factor * (model(inputs) - inputs.sum(1, keepdim=True)).square().mean()


class BaseStrategy:
    def __init__(self, args, **config):
        self.args, self.config = args, config

    def prepare(self, *args):
        import deepspeed
        from support.accelerate_on_cpus import skip_deepspeeds_native_ops

        skip_deepspeeds_native_ops()
        ((actor, _),) = args
        config = {"train_micro_batch_size_per_gpu": 4, "gradient_accumulation_steps": MICRO_BATCHES}
        config |= {
            "gradient_clipping": MAX_NORM,
            "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000},
        }
        actor.model, optimizer, _, scheduler = deepspeed.initialize(
            model=actor.model,
            optimizer=make_optimizer(actor.model),
            lr_scheduler=make_scheduler,
            config=config | self.config,
        )
        return actor, optimizer, scheduler


class BaseTrainer:
    def __init__(self, strategy, actor, vllm_engines):
        self.strategy, self.actor, self.vllm_engines = strategy, actor, vllm_engines
        self._init_vllm_sync_group("nccl")


class Strategy(ReplicatedStrategy, BaseStrategy): ...


class Trainer(PublishingTrainer, BaseTrainer): ...


class Engine:
    """A Ray actor with one vLLM worker."""

    def __init__(self):
        self.weights, self.worker = {}, PullingWorker()
        self.worker.model_runner = SimpleNamespace(model=self)
        self.update_weight = SimpleNamespace(remote=self._update_weight)

    def load_weights(self, weights):
        self.weights.update(weights)

    def _update_weight(self, name, dtype, shape, empty_cache=False):
        done = Future()
        done.set_result(self.worker.update_weight(name, dtype, shape, empty_cache))
        return SimpleNamespace(future=lambda: done)


def train(manager, options):
    """Train with a rollout before every second update."""
    group, rank, dtype = (
        int(manager.replica_id()[-1]),
        torch.distributed.get_rank(),
        getattr(torch, options["dtype"]),
    )
    strategy = Strategy(SimpleNamespace(), bf16={"enabled": dtype == torch.bfloat16})
    strategy.make_manager = lambda: manager
    actor, optimizer, scheduler = strategy.prepare((SimpleNamespace(model=make_model()), {}))
    engine, parameters = Engine(), dict(actor.model.module.named_parameters())
    trainer = Trainer(strategy, actor, [engine])
    while (step := manager.current_step()) < options["steps"]:
        if step % 2 == 0:
            trainer.broadcast_to_vllm()
        if step % 2 == 0 or manager.last_outcome is None:
            current = rank or all(torch.equal(engine.weights[name], one) for name, one in parameters.items())
        for micro in range(MICRO_BATCHES):
            strategy.backward(loss_of(actor.model, step, group, rank, micro, dtype), actor, optimizer)
            strategy.optimizer_step(optimizer, actor, scheduler, name="actor")
        assert current or not manager.last_outcome.contributed
    state = {name: one.detach().clone() for name, one in parameters.items()}
    return {"state": state, "counters": [actor.model.global_steps, *scheduler.get_last_lr()]}
