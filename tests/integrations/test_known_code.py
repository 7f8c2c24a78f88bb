"""Turns are split only if libraries alone compute a batch, however the script spells its own code."""

import functools

import pytest
import transformers

from torchft_plus.integrations.common.known_code import HookCount, split_rule
from torchft_plus.integrations.transformers import FaultTolerantMixin


class Empty(FaultTolerantMixin, transformers.Trainer):
    pass


class WithProperty(transformers.Trainer):
    @property
    def ends_step(self):
        return self.accelerator.sync_gradients


class BetweenBatches(transformers.TrainerCallback):
    def on_substep_end(self, *args, **kwargs):
        pass


class AfterSteps(transformers.TrainerCallback):
    def on_step_end(self, *args, **kwargs):
        pass


def own(function=print):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.fixture
def trainer(tmp_path):
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=1, **sizes))
    return transformers.Trainer(model, transformers.TrainingArguments(tmp_path, use_cpu=True))


def test_library_code_is_split_unless_the_script_forbids_it(trainer):
    trainer.add_callback(AfterSteps())
    trainer.__class__ = Empty
    assert split_rule(trainer, None)()
    assert not split_rule(trainer, False)()


CHANGES = {
    "subclass": lambda trainer, put: setattr(trainer, "__class__", WithProperty),
    "method": lambda trainer, put: put(trainer, "compute_loss", own(trainer.compute_loss)),
    "patched class": lambda trainer, put: put(type(trainer.model), "forward", own(trainer.model.forward)),
    "loss function": lambda trainer, put: put(trainer, "compute_loss_func", functools.partial(own())),
    "model's loss": lambda trainer, put: put(trainer.model, "loss_function", own()),
    "callback": lambda trainer, put: trainer.add_callback(BetweenBatches()),
    "module hook": lambda trainer, put: trainer.model.lm_head.register_forward_hook(own()),
    "gradient hook": lambda trainer, put: trainer.model.lm_head.weight.register_hook(own()),
}


@pytest.mark.parametrize("change", CHANGES)
def test_other_code_is_split_only_on_request(trainer, change, monkeypatch):
    may_split = split_rule(trainer, None)
    CHANGES[change](trainer, monkeypatch.setattr)
    assert not may_split()
    assert split_rule(trainer, True)()


@pytest.mark.policy("split_accumulation")
@pytest.mark.parametrize("change", ["method", "model's loss", "callback", "module hook", "gradient hook"])
def test_new_code_changes_the_count_of_hooks(trainer, change, monkeypatch):
    hooks = HookCount(trainer)
    assert [hooks.has_changed(), hooks.has_changed()] == [True, False]
    CHANGES[change](trainer, monkeypatch.setattr)
    assert [hooks.has_changed(), hooks.has_changed()] == [True, False]
