"""What a loop is made of: one plain description, from which both its scripts and its faults follow."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Fault:
    """Something that happens to one group, once.

    Args:
        kind: "kill" (SIGKILL), "stop" (SIGSTOP, SIGCONT after ``delay_ms``) or "raise" (an exception in the script).
        group: the target, in its first incarnation.
        step: at this committed step of the group, or at the first one after it.
        point: where in the loop: see ``POINTS``.
        delay_ms: a kill comes this long after the point, from another thread; a stop lasts this long.
        rank: the rank that is killed or raises. A stop freezes all ranks.
    """

    kind: str
    group: int
    step: int
    point: str
    delay_ms: float = 0.0
    rank: int = 0


POINTS = ("begin", "forward", "backward", "reduced", "stepped", "end")
"""Points in an iteration: before its first line, before the forward, within the backward, before the optimizer's step,
right after that, and after its last line."""


@dataclass(frozen=True)
class ModelFeatures:
    """What the model is made of."""

    buffers: tuple[str, ...] = ()
    """Of "batchnorm", "inplace", "rebind", "counter", "local", "scratch"."""
    module: str = ""
    """"", "extra_state" or "own_state_dict" (a counter is kept that way), "weight_norm" or "transposed"."""
    tied: bool = False
    output: str = "tensor"
    """"tensor", "tuple", "dict", "list", "dataclass" or "object"."""
    dtype: str = "float32"
    towers: int = 1
    """Models, each with a wrapper of its own, under one loss."""
    dropout: bool = False
    checkpoint: str = ""
    """Activation checkpointing of the middle: "", "reentrant" or "plain"."""
    compile: str = ""
    """"", or "model" or "wrapper", a colon, and torch.compile's backend."""


@dataclass(frozen=True)
class LossFeatures:
    """How the loss and its backward are computed."""

    micro: int = 1
    sync: str = "no_sync"
    """Of all but the last micro-batch: within "no_sync", or "every" one reduced."""
    penalty: bool = False
    twice: bool = False
    sam: str = ""
    """"", "copy" (weights copied back) or "data" (``.data`` assigned, as in the well-known class)."""
    autocast: bool = False
    scaler: str = ""
    """"", "registered" or "unregistered" (as tutorials have it)."""
    infinite_every: int = 0
    """Group 0's loss is infinite every N steps."""
    huge: bool = False
    """A half-precision parameter whose gradients fit and whose sums do not."""
    grad_call: bool = False
    """Gradients by ``torch.autograd.grad``, assigned to ``.grad`` by hand."""
    tokens: bool = False
    """Batches have uneven lengths, and the loss is the mean over the rows of all groups."""
    metric: bool = False
    """The loss, averaged for the log by Manager.allreduce."""


@dataclass(frozen=True)
class CallFeatures:
    """How a loop of style "calls" uses Manager.allreduce."""

    how: str = "flat"
    """"flat", "each", "future", "twice", "timeout" or "unwaited"."""
    use: str = "before"
    """Results are copied and used "before" the vote, or "after" it."""
    op: str = "avg"
    """"avg", or "sum", divided by the number of participants after the vote."""
    vote: str = "optimizer"
    """"optimizer": Optimizer.step; "manual": should_commit, then the inner step; "record": record_or_step."""


@dataclass(frozen=True)
class Loop:
    """One training loop. A field at its default is a feature that the loop does not have."""

    seed: int
    groups: int = 2
    style: str = "wrapper"
    """"wrapper": DistributedDataParallel; "calls": Manager.allreduce."""
    ranks: int = 1
    layout: str = ""
    """Of a group's ranks: "" (replicas without a process group), "seeds" (replicas that start from different seeds),
    "ddp" (torch's inside our wrapper), "zero" (the same with ZeroRedundancyOptimizer), "fsdp", "hsdp" (replicated DTensors),
    "tp" or "experts" (each rank has its own head)."""
    stream: str = ""
    """"" (the step number selects the batch), or a class of ``stream.py`` behind a CommittedStream."""
    faults: tuple[Fault, ...] = ()
    slow_fetch: int = 0
    """One rank of a returning group delays its fetch for this many steps."""

    model: ModelFeatures = field(default_factory=ModelFeatures)

    loss: LossFeatures = field(default_factory=LossFeatures)

    # gradients and optimizer
    clip: str = ""
    """"", "norm" or "value"."""
    touch: str = ""
    """What uses the weights between backward and update: "", "adaptive" (clipping), "decay" (added to the gradient)
    or "shrink" (the weights themselves). With ":hook" it is a pre-hook of the optimizer."""
    check_finite: bool = False
    optimizer: str = "sgd"
    optimizers: int = 1
    param_groups: int = 1
    added_group_at: int = 0
    scheduler: str = ""
    scheduler_on: str = "wrapper"
    """"wrapper" or "inner": the optimizer that the scheduler is given."""
    frozen: str = ""
    """"", "start" (permanently), "thaw" or "freeze" (in the middle)."""
    replaced_at: int = 0
    """At this step the head is replaced by a new module."""
    zero: str = "first"
    """"first", "last" (of the loop) or "model" (``model.zero_grad()``)."""
    set_to_none: bool = True
    weights: tuple[float, ...] = ()
    ema: str = ""
    """"", "hand", "averaged" (AveragedModel) or "hook" (of the optimizer)."""
    projection: str = ""
    """"", "hand" or "hook": weights are clamped after the step."""
    evaluate: str = ""
    """"", "inner", "wrapper" or "grad" (a forward of the wrapper whose result is unused)."""
    state: str = "registered"
    """"registered" module by module, or "callables": torchft's pair."""

    calls: CallFeatures = field(default_factory=CallFeatures)

    def members(self) -> list[tuple[int, int]]:
        """(group, rank) of every process. Its place in this list is a process's member number."""
        return [(group, rank) for group in range(self.groups) for rank in range(self.ranks)]

    def features(self) -> dict[str, Any]:
        """All fields by name, with those of its parts in place of the parts."""
        found: dict[str, Any] = {}
        for name, value in vars(self).items():
            found |= vars(value) if dataclasses.is_dataclass(value) else {name: value}
        return found

    def having(self, **features: Any) -> Loop:
        """The same loop with these features, in whatever part they lie."""
        for name, part in vars(self).items():
            if dataclasses.is_dataclass(part):
                own = {key: features.pop(key) for key in vars(part) if key in features}
                features[name] = dataclasses.replace(part, **own)
        return dataclasses.replace(self, **features)

    def names(self) -> list[str]:
        """The features that it has, as ``field=value``."""
        plain = Loop(self.seed, faults=self.faults).features()
        return [
            name if value is True else f"{name}={_short(value)}"
            for name, value in self.features().items()
            if value != plain[name]
        ]

    def describe(self) -> str:
        """A one-line description."""
        faults = ", ".join(
            f"{f.kind} g{f.group}.{f.rank}@{f.step}/{f.point}" + (f"+{f.delay_ms:g}ms" if f.delay_ms else "")
            for f in self.faults
        )
        return f"{' '.join(self.names()) or 'plain'} | {faults or 'no fault'}"

    def without(self, name: str) -> Loop:
        """The same loop with the field ``name`` at its default."""
        return self.having(**{name: Loop(self.seed).features()[name]})

    def to_json(self) -> str:
        return json.dumps(self.features(), default=vars, indent=1)

    @classmethod
    def from_json(cls, text: str) -> Loop:
        read: dict[str, Any] = json.loads(text)
        read["faults"] = tuple(Fault(**fault) for fault in read["faults"])
        return cls(0).having(
            **{key: tuple(value) if isinstance(value, list) else value for key, value in read.items()}
        )


def _short(value: object) -> str:
    return "+".join(map(str, value)) if isinstance(value, tuple) else str(value)


@dataclass
class LoopOutcome:
    """The outcome of one loop."""

    kind: str
    """"right", "refused" (a known error) or "deviation"."""
    detail: str = ""
    steps: int = 0
    compared: int = 0
    skipped: int = 0
    returned: int = 0
    """Groups that came back and were in sync again."""
    replayed: int = 0
    """The most steps that one of them replayed."""
    rejected: int = 0
    """Replays that failed their verification."""
    seconds: float = 0.0
    sentences: list[str] = field(default_factory=list[str])
