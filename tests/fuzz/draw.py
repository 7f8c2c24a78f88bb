"""Generates loops, deterministically by seed. Each has a few features that are compatible in torch."""

from __future__ import annotations

import functools
import random
from collections.abc import Callable

from fuzz.features import Fault, Loop
from fuzz.optimizers import OPTIMIZERS, SCHEDULERS, UNUSUAL, WITHOUT_MOMENTUM

Change = Callable[[random.Random, Loop], Loop]


def draw(seed: int) -> Loop:
    """The loop of ``seed``."""
    dice = random.Random(seed)
    loop = Loop(seed, groups=dice.choice((2, 2, 3)), style="calls" if dice.random() < 0.3 else "wrapper")
    if dice.random() < 0.9:
        loop = loop.having(optimizer=dice.choice(sorted(OPTIMIZERS)))
    kinds = [change for chance, change in _KINDS if dice.random() < chance]
    changes = [*_COMMON, *(_CALLS if loop.style == "calls" and _ranks not in kinds else _WRAPPER)]
    for change in kinds + dice.sample(changes, k=dice.choice((1, 2, 2, 3, 3, 4, 5))):
        changed = change(dice, loop)
        if conflict(changed) is None:
            loop = changed
    faults = _faults(dice, loop)
    return loop.having(faults=faults, slow_fetch=dice.choice((0, 3, 6)) if faults else 0)


def conflict(loop: Loop) -> str | None:
    """Why plain torch itself, or the oracle, cannot have these features together; None if it can."""
    return next((why for applies, why in _CONFLICTS if applies(loop)), None)


def _faults(dice: random.Random, loop: Loop) -> tuple[Fault, ...]:
    if dice.random() < 0.12:
        return ()
    points = ["begin", "forward", "reduced", "stepped", "end"]
    if not loop.model.compile and not loop.loss.grad_call:
        points.append("backward")
    group = dice.randrange(loop.groups)
    faults = [_fault(dice, loop, group, points)]
    if dice.random() < 0.25:
        faults.append(_fault(dice, loop, (group + 1) % loop.groups, points))
    return tuple(faults)


def _fault(dice: random.Random, loop: Loop, group: int, points: list[str]) -> Fault:
    kind = dice.choice(("kill",) * 6 + ("raise", "stop", "stop"))
    # A stream must have had the time to save a state, or to begin its second epoch.
    step, point = dice.randint(3, 50 if loop.stream else 14), dice.choice(points)
    if kind == "stop":
        return Fault(kind, group, step, "begin", dice.choice((50, 400, 2300, 3500)))
    delay_ms = dice.choice((0, 0, 0.3, 1.0, 2.5, 6.0)) if kind == "kill" else 0
    return Fault(kind, group, step, point, delay_ms, dice.randrange(loop.ranks))


def _set(**values: object) -> Change:
    """Sets fields; a tuple of values is a choice."""

    def change(dice: random.Random, loop: Loop) -> Loop:
        chosen = {
            key: dice.choice(value) if isinstance(value, tuple) else value for key, value in values.items()
        }
        return loop.having(**chosen)

    return change


def _buffers(dice: random.Random, loop: Loop) -> Loop:
    kinds = ("batchnorm", "inplace", "rebind", "counter", "scratch")
    return loop.having(buffers=tuple(sorted(dice.sample(kinds, k=dice.choice((1, 1, 2, 3))))))


def _scheduler(dice: random.Random, loop: Loop) -> Loop:
    known = [
        name
        for name in sorted(SCHEDULERS)
        if name != "plateau" and (name != "onecycle" or loop.optimizer not in WITHOUT_MOMENTUM)
    ]
    wrapped = loop.style == "wrapper" or loop.calls.vote == "optimizer"
    return loop.having(
        scheduler=dice.choice(known),
        scheduler_on=dice.choice(("wrapper", "inner")) if wrapped else "wrapper",
    )


def _half(dice: random.Random, loop: Loop) -> Loop:
    dtype = dice.choice(("float64", "bfloat16", "float16"))
    return loop.having(dtype=dtype, optimizer="sgd_plain" if dtype == "float16" else loop.optimizer)


def _huge(dice: random.Random, loop: Loop) -> Loop:
    return loop.having(huge=True, dtype="float16", optimizer="sgd_plain", clip="norm")


def _infinite(dice: random.Random, loop: Loop) -> Loop:
    every = dice.choice((3, 5))
    if dice.random() < 0.5:
        return loop.having(infinite_every=every, check_finite=True)
    return loop.having(infinite_every=every, scaler="registered")


def _weights(dice: random.Random, loop: Loop) -> Loop:
    heavy = dice.choice((2.0, 0.5, 4096.0))
    return loop.having(weights=(heavy, *(1.0 for _ in range(loop.groups - 1))))


def _plateau(dice: random.Random, loop: Loop) -> Loop:
    return loop.having(scheduler="plateau", metric=dice.random() < 0.7)


def _ranks(dice: random.Random, loop: Loop) -> Loop:
    layout = dice.choice(("", "", "seeds", "ddp", "ddp", "zero", "fsdp", "fsdp", "tp", "hsdp", "experts"))
    ranks = 3 if layout in ("", "fsdp") and dice.random() < 0.2 else 2
    return loop.having(groups=2, style="wrapper", ranks=ranks, layout=layout)


_KINDS: list[tuple[float, Change]] = [
    (0.3, _ranks),
    (0.3, _set(optimizer=tuple(UNUSUAL))),
    (0.25, _set(module=("extra_state", "extra_state", "own_state_dict", "weight_norm", "transposed"))),
    (0.3, _set(touch=("adaptive", "decay", "shrink", "adaptive:hook", "decay:hook", "shrink:hook"))),
    (0.25, _set(tokens=True)),
    (0.25, _set(stream=("Stream", "StatefulStream", "LossyStream"))),
]
"""Drawn first, each with its own chance: they matter most in a recovery."""
_COMMON: list[Change] = [
    _buffers,
    _scheduler,
    _scheduler,
    _half,
    _set(clip=("norm", "value")),
    _set(clip=("norm", "value")),
    _set(tied=True),
    _set(output=("tuple", "list", "dict", "dataclass", "object")),
    _set(dropout=True),
    _set(checkpoint=("plain", "reentrant")),
    _set(micro=(2, 3), sync=("no_sync", "no_sync", "every")),
    _set(sam=("copy", "data")),
    _set(autocast=True),
    _set(param_groups=2),
    _set(added_group_at=(4, 7)),
    _set(frozen=("start", "thaw", "freeze")),
    _set(zero=("last", "model")),
    _set(set_to_none=False),
    _set(ema=("hand", "averaged", "hook")),
    _set(ema=("hand", "averaged", "hook")),
    _set(projection=("hand", "hook")),
    _set(evaluate=("inner", "wrapper", "grad")),
    _set(penalty=True),
    _set(twice=True),
    _set(state="callables"),
]
_WRAPPER: list[Change] = [
    lambda dice, loop: loop.having(buffers=("local",)),
    _set(towers=2),
    _set(optimizers=2),
    _set(scaler=("registered", "registered", "unregistered")),
    _set(compile=("model:eager", "model:aot_eager", "wrapper:eager", "wrapper:aot_eager", "inplace:eager")),
    _set(metric=True),
    _set(grad_call=True),
    _infinite,
    _weights,
    _huge,
    _plateau,
    _set(replaced_at=(5,)),
]
_CALLS: list[Change] = [
    _set(how=("flat", "each", "future", "twice", "timeout", "unwaited")),
    _set(
        how=("flat", "each", "future", "twice", "timeout", "unwaited"), use="after", vote=("manual", "record")
    ),
    _set(op="sum", vote=("manual", "record"), use=("before", "after")),
    _set(vote=("manual", "record")),
]


@functools.lru_cache(maxsize=1)
def _features_of(loop: Loop) -> frozenset[str]:
    return frozenset(form for name in loop.names() for form in (name, name.partition("=")[0]))


def _has(loop: Loop, *features: str) -> bool:
    """Whether the loop has one of ``features``, each given as ``field`` or ``field=value``."""
    return not _features_of(loop).isdisjoint(features)


def _apart(these: str, those: str, why: str) -> tuple[Callable[[Loop], bool], str]:
    """``these`` features conflict with ``those``."""
    return lambda it: _has(it, *these.split()) and _has(it, *those.split()), why


_UNUSUAL = " ".join(f"optimizer={name}" for name in UNUSUAL)
_FSDP = "layout=fsdp layout=hsdp"
_TORCH_LAYOUTS = f"{_FSDP} layout=tp layout=ddp layout=zero"
_CONFLICTS: tuple[tuple[Callable[[Loop], bool], str], ...] = (
    (lambda it: bool(it.layout) and it.ranks == 1, "a layout is of several ranks"),
    _apart("ranks", "metric scheduler=plateau", "Manager.allreduce does not average within a group"),
    _apart("layout=experts", "clip=norm scaler tokens", "a norm, scale or count of one rank's own"),
    _apart("layout=seeds", "ema", "the copy is made before the ranks are made equal"),
    _apart(_TORCH_LAYOUTS, "buffers", "torch does not average buffers"),
    _apart(_TORCH_LAYOUTS, "grad_call replaced_at frozen=thaw frozen=freeze", "torch's hooks are set once"),
    (
        lambda it: (
            it.model.checkpoint == "reentrant" and it.frozen == "start" and it.layout in ("ddp", "zero")
        ),
        "the checkpointed layers get no gradient, which torch's DDP refuses",
    ),
    _apart(
        f"{_FSDP} layout=tp",
        f"{_UNUSUAL} optimizer=adamw_fused optimizer=adafactor compile penalty sam ema scaler huge",
        "written for plain tensors",
    ),
    _apart(_FSDP, "output=object module=transposed module=weight_norm", "FSDP2 does not take it"),
    (
        lambda it: (
            _has(it, *_FSDP.split()) and bool(it.evaluate) and _has(it, "zero=model", "added_group_at")
        ),
        "after an evaluation the model's zero_grad sees the gathered parameters",
    ),
    _apart(
        "layout=tp",
        "tied clip optimizer=sgd_dampening optimizer=adamw_foreach",
        "tensors and DTensors in one call",
    ),
    _apart("layout=zero", f"{_UNUSUAL} optimizers added_group_at state", "ZeRO wraps one stock optimizer"),
    _apart(
        "optimizer=GlobalNoise", "dropout ranks replaced_at", "the generators must agree while nothing fails"
    ),
    _apart("optimizer=SubclassMomentum", "dtype", "load_state_dict would cast the subclass"),
    _apart("module=extra_state module=own_state_dict", "compile", "a compilation for each value"),
    _apart("touch", "scaler grad_call huge how=unwaited", "it needs the true averages"),
    _apart("touch=shrink", "style=calls", "weights would change before the vote"),
    _apart("tokens", "style=calls weights", "one weight, and only for the wrapper"),
    _apart("tokens", "zero=model", "the step must have begun when the tokens are counted"),
    (
        lambda it: it.loss.tokens and it.ranks > 1 and _has(it, "twice", "penalty", "huge", "sam"),
        "terms that are no sum over tokens",
    ),
    _apart("stream", "style=calls infinite_every", "a skipped batch moves the stream too"),
    (
        lambda it: (
            bool(it.loss.sam) and (it.loss.micro > 1 or bool(it.loss.scaler) or it.model.dtype != "float32")
        ),
        "SAM is written for one batch",
    ),
    (
        lambda it: it.loss.penalty and (bool(it.model.compile) or it.loss.autocast or "16" in it.model.dtype),
        "a second derivative",
    ),
    (
        lambda it: it.loss.penalty and it.model.checkpoint == "reentrant",
        "reentrant checkpoints know no autograd.grad",
    ),
    (
        lambda it: it.model.checkpoint == "reentrant" and (bool(it.model.compile) or it.loss.grad_call),
        "reentrant checkpoints",
    ),
    (
        lambda it: (
            it.loss.grad_call
            and (it.frozen != "" or it.loss.micro > 1 or bool(it.loss.scaler) or bool(it.loss.sam))
        ),
        "one plain backward",
    ),
    (lambda it: it.loss.grad_call and bool(it.replaced_at), "autograd.grad of what the loss does not use"),
    (
        lambda it: it.style == "calls" and it.frozen == "freeze" and not it.set_to_none,
        "what is reduced follows from whether .grad is None, and so from the life of a process",
    ),
    (lambda it: it.loss.metric and (it.loss.micro > 1 or bool(it.loss.sam)), "one loss a step"),
    (lambda it: it.scheduler == "plateau" and it.loss.infinite_every > 0, "an infinite loss is no metric"),
    (
        lambda it: (
            bool(it.added_group_at) and (bool(it.scheduler) or it.optimizers > 1 or it.param_groups > 1)
        ),
        "base_lrs",
    ),
    (lambda it: it.optimizers > 1 and it.param_groups > 1, "either two optimizers or two groups"),
    (lambda it: it.style == "calls" and it.optimizers > 1, "Manager.allreduce: one optimizer"),
    (
        lambda it: it.loss.huge and (it.clip != "norm" or it.model.dtype != "float16" or it.model.towers > 1),
        "see model_source",
    ),
    (
        lambda it: (
            it.loss.huge
            and (
                it.loss.autocast
                or it.loss.penalty
                or it.projection != ""
                or it.loss.micro > 1
                or it.loss.twice
            )
        ),
        "see model_source",
    ),
    (
        lambda it: it.model.dtype != "float32" and (bool(it.loss.scaler) or it.loss.autocast),
        "mixed precision is for float32",
    ),
    (lambda it: it.model.dtype == "float16" and it.optimizer != "sgd_plain", "eps vanishes"),
    (lambda it: "16" in it.model.dtype and "batchnorm" in it.model.buffers, "statistics in half precision"),
    (
        lambda it: "16" in it.model.dtype and bool(set(it.model.buffers) & {"inplace", "rebind"}),
        "statistics in half precision",
    ),
    (
        lambda it: bool(it.loss.infinite_every) and not (it.loss.scaler or it.check_finite),
        "poisons everything, in torch too",
    ),
    (
        lambda it: bool(it.loss.infinite_every) and it.check_finite and bool(it.loss.scaler),
        "either of the two",
    ),
    (
        lambda it: "inplace" in it.model.buffers and (it.model.checkpoint != "" or it.loss.twice),
        "changed in place under autograd",
    ),
    (
        lambda it: (
            bool(it.model.compile)
            and (it.model.output in ("dataclass", "object") or it.model.checkpoint != "")
        ),
        "graph breaks",
    ),
    (
        lambda it: (
            bool(it.replaced_at)
            and (it.model.towers > 1 or it.optimizers > 1 or bool(it.model.compile) or it.ema != "")
        ),
        "one model",
    ),
    (
        lambda it: (
            bool(it.replaced_at) and (bool(it.scheduler) or it.param_groups > 1 or bool(it.added_group_at))
        ),
        "one group",
    ),
    (lambda it: bool(it.replaced_at) and it.loss.huge, "one model"),
    (lambda it: bool(it.added_group_at) and it.frozen != "", "either of the two"),
    (lambda it: it.scheduler == "onecycle" and it.optimizer in WITHOUT_MOMENTUM, "no momentum to cycle"),
    (lambda it: bool(it.weights) and it.style == "calls", "Manager.allreduce counts every contributor once"),
    (
        lambda it: it.style == "calls" and bool(it.model.buffers) and it.model.buffers != ("scratch",),
        "nobody reduces them",
    ),
    (
        lambda it: (
            it.style == "calls" and it.calls.how in ("each", "future", "unwaited") and it.calls.use == "after"
        ),
        "nothing is copied",
    ),
    (
        lambda it: it.style == "calls" and it.calls.use == "after" and it.calls.vote == "optimizer",
        "copied between vote and step",
    ),
    (
        lambda it: it.style == "calls" and it.calls.op == "sum" and it.calls.vote == "optimizer",
        "divided between vote and step",
    ),
    (
        lambda it: it.style == "calls" and it.calls.vote != "optimizer" and it.scheduler_on == "inner",
        "the same optimizer",
    ),
    (
        lambda it: it.style == "calls" and bool(it.loss.scaler or it.loss.infinite_every),
        "the scaler is for the wrapper",
    ),
    (
        lambda it: (
            it.style == "calls" and it.calls.how == "unwaited" and bool(it.clip) and it.calls.use == "before"
        ),
        "clips nothing averaged",
    ),
    (
        lambda it: it.style == "calls" and it.calls.how == "timeout" and it.calls.use == "before",
        "takes what is not there yet",
    ),
    (
        lambda it: it.style == "calls" and it.calls.op == "sum" and it.calls.how == "unwaited",
        "divides what is not there",
    ),
    (lambda it: "local" in it.model.buffers and it.ema == "hook", "tensors that are registered are shared"),
    (lambda it: "local" in it.model.buffers and it.style == "calls", "local buffers are the wrapper's"),
)
"""Features that do not go together, and why."""
