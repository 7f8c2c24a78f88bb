"""A user's package for torchtitan 0.4: a recipe, a model, a loss, a trainer with its engine, and an override."""

from dataclasses import dataclass, fields

import torch
import torch.distributed as dist
from torchtitan.components.loss import CrossEntropyLoss
from torchtitan.components.optim import OptimizersContainer
from torchtitan.config.override import override
from torchtitan.models.llama3.model import Llama3Model
from torchtitan.trainer import Trainer
from torchtitan.training_engine import TrainingEngine
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def recast(config, kind):
    return kind(**{one.name: getattr(config, one.name) for one in fields(config) if one.init})


class CappedModel(Llama3Model):
    @dataclass(kw_only=True, slots=True)
    class Config(Llama3Model.Config):
        pass

    def forward(self, *arguments, **named):
        return 30 * torch.tanh(super().forward(*arguments, **named) / 30)


class CooledLoss(CrossEntropyLoss):
    @dataclass(kw_only=True, slots=True)
    class Config(CrossEntropyLoss.Config):
        pass

    def __call__(self, pred, *arguments, **named):
        return super().__call__(2 * pred, *arguments, **named)


class RescalingOptimizers(OptimizersContainer):
    """Its step does more than those of its optimizers, and is a collective."""

    @dataclass(kw_only=True, slots=True)
    class Config(OptimizersContainer.Config):
        pass

    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        weight = self.model_parts[0].norm.weight.to_local()
        mean = weight.mean() / dist.get_world_size()
        dist.all_reduce(mean)
        weight.div_(mean)


@override(target=OptimizersContainer.Config)
def rescaling(config):
    return recast(config, RescalingOptimizers.Config)


class HalvingEngine(TrainingEngine):
    """It changes a gradient after the backward."""

    def forward_backward(self, **named):
        result = super().forward_backward(**named)
        self.model_parts[0].norm.weight.grad.mul_(0.5)
        return result


class AveragingTrainer(Trainer):
    """It keeps a moving average of a weight."""

    engine_cls = HalvingEngine

    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        rate: float = 0.5

    def __init__(self, config):
        super().__init__(config)
        weight = self.engine.model_parts[0].norm.weight.detach().to_local()
        self.average = torch.zeros_like(weight)
        self.engine.optim.optimizers.register_step_post_hook(
            lambda *_: self.average.lerp_(weight, config.rate)
        )

    def register_shared_state(self, state):
        state.register_tensors("average", lambda: {"norm": self.average}, advanced_by_optimizer=True)
        parts = (self.engine.model_parts[0], self.engine.loss_fn, self.engine.optim.optimizers, self.engine)
        print("averaging at", self.config.rate, *(type(part).__name__ for part in parts))


def averaging(seq_len):
    config = recast(llama3_debugmodel(seq_len), AveragingTrainer.Config)
    config.model = recast(config.model, CappedModel.Config)
    config.loss = CooledLoss.Config(global_vocab_size=2048)
    return config
