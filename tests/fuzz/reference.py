"""Plain torch in one process: every rank's loop in turn, averages over the contributing groups."""

from __future__ import annotations

import threading
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from fuzz.data import batch, held_out, part_of, rows_of, seed_of
from fuzz.features import Loop
from fuzz.loop_source import source
from fuzz.picture import LOCAL, Picture, picture


@dataclass
class Step:
    """What a committed step consisted of."""

    contributors: dict[int, int] = field(default_factory=dict[int, int])
    """Groups that count, and which step's batch each of them took."""
    skipped: bool = False


class PlainLoopFailed(RuntimeError):
    """The plain loop itself failed."""


class _Turns:
    """One rank's loop runs at a time; it hands over where it exchanges something with the others."""

    def __init__(self, count: int) -> None:
        self._count = count
        self._turn = [threading.Semaphore(0) for _ in range(count)]
        self._alive = [True] * count
        self.failure: BaseException | None = None
        self._done = threading.Semaphore(0)

    def run(self, bodies: list[Callable[[], None]]) -> None:
        threads = [
            threading.Thread(target=self._body, args=(index, body), daemon=True)
            for index, body in enumerate(bodies)
        ]
        for thread in threads:
            thread.start()
        self._turn[0].release()
        for _ in threads:
            self._done.acquire()
        if self.failure is not None:
            raise PlainLoopFailed(f"{type(self.failure).__name__}: {self.failure}") from self.failure

    def hand_over(self, index: int) -> None:
        """Let all others catch up; returns on this rank's next turn."""
        if self.failure is None:
            self._pass_on(index)
            self._turn[index].acquire()
        if self.failure is not None:
            raise SystemExit

    def _pass_on(self, index: int) -> None:
        for offset in range(1, self._count + 1):
            following = (index + offset) % self._count
            if self._alive[following]:
                self._turn[following].release()
                return

    def _body(self, index: int, body: Callable[[], None]) -> None:
        self._turn[index].acquire()
        try:
            body()
        except SystemExit:
            pass
        except BaseException as error:  # noqa: BLE001 - told to the caller of run
            self.failure = self.failure or error
        self._alive[index] = False
        self._pass_on(index)
        self._done.release()


class _Seat:
    """What the plain loop of one rank is given."""

    def __init__(self, reference: Reference, member: int) -> None:
        self._reference = reference
        self._member = member
        self.loop = reference.loop
        self.group, self.rank = self.loop.members()[member]
        self._weight = self.loop.weights[self.group] if self.loop.weights else 1.0
        self._before: dict[str, torch.Tensor] = {}
        """Buffers as of the end of the last iteration."""

    def steps(self) -> Generator[int]:
        for step in range(self._reference.count):
            self._step = step
            yield step

    def batch(self, step: int, micro: int) -> tuple[torch.Tensor, torch.Tensor]:
        return batch(*self._place(step, micro))

    def rows(self, step: int, micro: int) -> int:
        return rows_of(*self._place(step, micro))

    def set_weight(self, weight: float) -> None:
        self._weight = weight

    def held_out(self) -> tuple[torch.Tensor, torch.Tensor]:
        return held_out()

    def seed(self, step: int, micro: int) -> None:
        torch.manual_seed(seed_of(*self._place(step, micro)))

    def _place(self, step: int, micro: int) -> tuple[int, int, int]:
        used = self._reference.steps[step + 1].contributors.get(self.group, step)
        return self.group, used, part_of(self.loop, self.rank, micro)

    def commits(self, step: int) -> bool:
        return not self._reference.steps[step + 1].skipped

    def average(self, step: int, nets: nn.ModuleList, buffers: bool = True) -> None:
        """What a data-parallel wrapper does: averages replace the gradients, and the model's buffers."""
        parameters = list(nets.parameters())
        mine = [None if one.grad is None else one.grad.detach().clone() for one in parameters]
        shared = _buffers(nets) if buffers else {}
        kept = {name: buffer.detach().clone() for name, buffer in shared.items()}
        gathered = self._exchange((mine, kept, self._weight))
        weights = {member: gathered[member][2] for member in self._reference.contributors(step)}
        if not self.commits(step):
            if buffers:  # a step that was refused leaves nothing behind
                for parameter in parameters:
                    if parameter.grad is not None:
                        parameter.grad = torch.zeros_like(parameter)
                with torch.no_grad():
                    for name, buffer in _buffers(nets).items():
                        buffer.copy_(self._before[name])
            return
        if not weights:
            return
        heads = (
            {one for net in nets for one in net.head.parameters()} if self.loop.layout == "experts" else ()
        )
        same_rank = {member: w for member, w in weights.items() if member % self.loop.ranks == self.rank}
        for index, parameter in enumerate(parameters):
            among = same_rank if parameter in heads else weights
            parameter.grad = _mean([(w, gathered[g][0][index]) for g, w in among.items()], parameter)
        for name, buffer in shared.items():
            with torch.no_grad():
                buffer.copy_(_merge([(w, gathered[g][1][name]) for g, w in weights.items()]))

    def average_one(self, step: int, value: torch.Tensor) -> torch.Tensor:
        """Manager.allreduce of one tensor: the average over the contributors, whatever their weight."""
        gathered = self._exchange(value.detach().clone())
        groups = self._reference.contributors(step)
        if not groups:
            return value
        return torch.stack([gathered[group].double() for group in groups]).mean(0).to(value.dtype)

    def record(
        self, step: int, *, nets: Any, optimizers: list[Any], average: Any = None, scaler: Any = None
    ) -> None:
        self._before = {name: buffer.detach().clone() for name, buffer in _buffers(nets).items()}
        if self.group == self._reference.first_contributor(step):
            self._reference.pictures[self.rank][step] = picture(nets, optimizers, average, scaler)

    def _exchange(self, value: Any) -> dict[int, Any]:
        barrier_service = self._reference.barrier_service
        barrier_service[self._member] = value
        with torch.random.fork_rng(devices=[]):  # Each process has a global generator of its own.
            self._reference.turns.hand_over(self._member)
            gathered = dict(barrier_service)
            self._reference.turns.hand_over(self._member)  # no rank writes until all have read
        return gathered


class Reference:
    """Runs the plain flavour of ``loop`` over ``steps`` (by number, from 1).

    Attributes:
        pictures: by rank, what a contributor holds after each step.
    """

    def __init__(self, loop: Loop, steps: Mapping[int, Step]) -> None:
        self.loop = loop
        self.steps = dict(steps)
        self.count = len(steps)
        self.barrier_service: dict[int, Any] = {}
        self.pictures: list[dict[int, Picture]] = [{} for _ in range(loop.ranks)]
        self.turns = _Turns(len(loop.members()))

    def run(self) -> None:
        """Raises PlainLoopFailed if the plain loop itself fails."""
        text = source(self.loop, "plain")
        code = compile(text, "plain.py", "exec")
        bodies: list[Callable[[], None]] = []
        for member in range(len(self.loop.members())):
            names: dict[str, Any] = {"__name__": "plain"}
            exec(code, names)
            bodies.append(lambda main=names["main"], member=member: main(_Seat(self, member)))
        self.turns.run(bodies)

    def contributors(self, step: int) -> list[int]:
        """The members that contributed to the commit that follows ``step`` committed steps."""
        groups = self.steps[step + 1].contributors
        return [member for member, (group, _) in enumerate(self.loop.members()) if group in groups]

    def first_contributor(self, step: int) -> int:
        return min(self.steps[step].contributors, default=0)


def _buffers(nets: nn.ModuleList) -> dict[str, torch.Tensor]:
    persistent = nets.state_dict(keep_vars=True)
    return {
        name: buffer
        for name, buffer in nets.named_buffers()
        if name in persistent and name.rpartition(".")[2] not in LOCAL
    }


def _mean(parts: list[tuple[float, torch.Tensor | None]], parameter: torch.Tensor) -> torch.Tensor | None:
    """None if no rank has one; a missing one counts as zero."""
    if all(gradient is None for _, gradient in parts):
        return None
    total = sum(weight for weight, _ in parts)
    result = torch.zeros_like(parameter, dtype=torch.float64)
    for weight, gradient in parts:
        if gradient is not None:
            result += gradient.double() * (weight / total)
    return result.to(parameter.dtype)


def _merge(parts: list[tuple[float, torch.Tensor]]) -> torch.Tensor:
    """Floats: the weighted mean; integers: the greatest."""
    if not parts[0][1].is_floating_point():
        return torch.stack([buffer for _, buffer in parts]).amax(0)
    total = sum(weight for weight, _ in parts)
    return torch.stack([buffer.double() * (weight / total) for weight, buffer in parts]).sum(0)
