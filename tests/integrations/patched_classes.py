"""Run as the only rank of a run with --patch-trainers: checks which classes and strategies a script gets."""

import inspect
from datetime import timedelta

import pytest

from torchft_plus import SettingsError


def check_transformers():
    import transformers
    import trl

    from torchft_plus.integrations.transformers import FaultTolerantMixin, Trainer

    def classes_of(cls):
        return type(cls.__new__(cls)).__mro__

    class Own(transformers.Trainer):
        pass

    mixin = FaultTolerantMixin.__mro__[:-1]
    assert classes_of(Own)[1:] == (*mixin, *Own.__mro__)
    assert classes_of(Own)[0].__name__ == "Own"
    assert classes_of(trl.SFTTrainer)[1:] == (*mixin, *trl.SFTTrainer.__mro__)
    assert classes_of(Trainer) == Trainer.__mro__
    assert list(inspect.signature(transformers.Trainer).parameters)[:2] == ["model", "args"]
    if trl.__version__.startswith("0."):  # GRPO needs a newer one.
        return
    from torchft_plus.rl.trl import GRPOTrainer

    class OwnGRPO(trl.GRPOTrainer):
        pass

    assert classes_of(OwnGRPO)[1:] == (GRPOTrainer, *mixin, *OwnGRPO.__mro__)
    assert classes_of(GRPOTrainer) == GRPOTrainer.__mro__


def check_lightning(package):
    lightning = __import__(package, fromlist=["Trainer"])
    strategies = lightning.strategies
    from torchft_plus.integrations.lightning import FaultTolerantStrategy

    def strategy_for(given):
        strategy = lightning.Trainer(accelerator="cpu", strategy=given).strategy
        assert type(strategy).__name__.startswith("FaultTolerant")
        return strategy

    class Own(strategies.DDPStrategy):
        pass

    assert isinstance(strategy_for("auto"), strategies.DDPStrategy)
    assert strategy_for("ddp_find_unused_parameters_true")._ddp_kwargs == {"find_unused_parameters": True}
    ddp = strategy_for(strategies.DDPStrategy(timeout=timedelta(seconds=7), bucket_cap_mb=3))
    assert (ddp._timeout.seconds, ddp._ddp_kwargs) == (7, {"bucket_cap_mb": 3})
    sharded = strategy_for(strategies.ModelParallelStrategy(1, 1, save_distributed_checkpoint=False))
    assert isinstance(sharded, strategies.ModelParallelStrategy) and not sharded._save_distributed_checkpoint
    assert strategy_for(ours := FaultTolerantStrategy()) is ours
    for given, name in (("fsdp", "'fsdp'"), ("deepspeed_stage_2", "'deepspeed_stage_2'"), (Own(), "Own")):
        with pytest.raises(SettingsError, match=f"strategy={name} under --patch-trainers"):
            strategy_for(given)
    with pytest.raises(SettingsError, match="start_method"):
        strategy_for("ddp_spawn")
    return lightning


check_transformers()
checked = [check_lightning(package) for package in ("lightning.pytorch", "pytorch_lightning")]
print("checked")
checked[-1].Trainer(accelerator="cpu", devices=2)
