"""Optimizers and schedulers that a loop can have, as source."""

from __future__ import annotations

OPTIMIZERS = {
    "sgd": "torch.optim.SGD({p}, lr=0.05, momentum=0.9)",
    "sgd_plain": "torch.optim.SGD({p}, lr=0.1)",
    "sgd_nesterov": "torch.optim.SGD({p}, lr=0.03, momentum=0.8, nesterov=True, weight_decay=0.01)",
    "sgd_dampening": "torch.optim.SGD({p}, lr=0.05, momentum=0.9, dampening=0.5, foreach=True)",
    "adam": "torch.optim.Adam({p}, lr=0.01, eps=1e-5)",
    "adam_amsgrad": "torch.optim.Adam({p}, lr=0.01, eps=1e-5, amsgrad=True, foreach=False)",
    "adam_tensor_lr": "torch.optim.Adam({p}, lr=torch.tensor(0.01), eps=1e-5, foreach=False)",
    "adamw": "torch.optim.AdamW({p}, lr=0.01, eps=1e-5)",
    "adamw_foreach": "torch.optim.AdamW({p}, lr=0.01, eps=1e-5, foreach=True)",
    "adamw_fused": "torch.optim.AdamW({p}, lr=0.01, eps=1e-5, fused=True)",
    "nadam": "torch.optim.NAdam({p}, lr=0.01, eps=1e-5)",
    "radam": "torch.optim.RAdam({p}, lr=0.01, eps=1e-5)",
    "adamax": "torch.optim.Adamax({p}, lr=0.01, eps=1e-5)",
    "adadelta": "torch.optim.Adadelta({p}, lr=0.5, eps=1e-4)",
    "adagrad": "torch.optim.Adagrad({p}, lr=0.05, eps=1e-5)",
    "rmsprop": "torch.optim.RMSprop({p}, lr=0.005, momentum=0.5, centered=True, eps=1e-3)",
    "asgd": "torch.optim.ASGD({p}, lr=0.05, t0=20)",
    "adafactor": "torch.optim.Adafactor({p}, lr=0.01, eps=(1e-3, 1e-3))",
}
"""eps is large enough not to amplify noise: a gradient of pure rounding error must not become a full step."""

UNUSUAL = {
    name: f"unusual.{name}({{p}}, lr=0.05)"
    for name in (
        "SubclassMomentum", "History", "GroupCounter", "Lookahead", "SeededNoise", "GeneratorNoise", "GlobalNoise",
    )
}  # fmt: skip

WITHOUT_MOMENTUM = frozenset({"sgd_plain", "adadelta", "adagrad", "asgd", "adafactor", *UNUSUAL})

SCHEDULERS = {
    "step": "S.StepLR({o}, 3, 0.8)",
    "multistep": "S.MultiStepLR({o}, [4, 9, 20], 0.5)",
    "exponential": "S.ExponentialLR({o}, 0.98)",
    "cosine": "S.CosineAnnealingLR({o}, 30)",
    "restarts": "S.CosineAnnealingWarmRestarts({o}, 7)",
    "linear": "S.LinearLR({o}, 0.2, total_iters=10)",
    "constant": "S.ConstantLR({o}, 0.3, total_iters=8)",
    "polynomial": "S.PolynomialLR({o}, 3000)",
    "onecycle": "S.OneCycleLR({o}, 0.03, total_steps=4000)",
    "cyclic": "S.CyclicLR({o}, 0.005, 0.05, step_size_up=5, cycle_momentum=False)",
    "lambda": "S.LambdaLR({o}, lambda n: 0.99**n)",
    "multiplicative": "S.MultiplicativeLR({o}, lambda n: 0.985)",
    "sequential": "S.SequentialLR({o}, [S.LinearLR({o}, 0.2, total_iters=5), S.CosineAnnealingLR({o}, 40)], [5])",
    "chained": "S.ChainedScheduler([S.ConstantLR({o}, 0.5, total_iters=6), S.ExponentialLR({o}, 0.99)])",
    "swa": "torch.optim.swa_utils.SWALR({o}, swa_lr=0.02, anneal_epochs=10)",
    "plateau": "S.ReduceLROnPlateau({o}, patience=1, factor=0.7)",
}
