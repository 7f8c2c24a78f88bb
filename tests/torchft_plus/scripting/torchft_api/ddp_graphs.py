"""Loops of ``ddp_loops.py`` whose forward or backward is unusual."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from ddp_kit import STEPS, Kit, clip, loss_of, mlp, per_step
from torch import nn
from torch.utils.checkpoint import checkpoint

# --- what a forward may return -----------------------------------------------------------------------------------------


@dataclass
class Output:
    value: torch.Tensor


class Holder:
    """Hides its tensor in a closure: nothing finds it."""

    def __init__(self, value: torch.Tensor) -> None:
        self.value = lambda: value


class Slotted:
    __slots__ = ("value",)

    def __init__(self, value: torch.Tensor) -> None:
        self.value = value


class Returning(nn.Module):
    def __init__(self, pack: Callable[[torch.Tensor], Any]) -> None:
        super().__init__()
        self.inner = mlp()
        self.pack = pack

    def forward(self, x: torch.Tensor) -> Any:
        return self.pack(self.inner(x))


class Streaming(nn.Module):
    """Computes its outputs lazily."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = mlp()

    def forward(self, x: torch.Tensor) -> Iterator[torch.Tensor]:
        yield self.inner(x[:3])
        yield self.inner(x[3:])


def returns(pack: Callable[[torch.Tensor], Any], unpack: Callable[[Any], torch.Tensor]) -> Any:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        loss_of(unpack(wrapped(x)), y).backward()

    def make() -> nn.Module:
        return Returning(pack)

    def loop(kit: Kit) -> list[float]:
        # torch's own wrapper cannot look into all of these (pytorch#124666): it gets the tensor
        return per_step(step if kit.ours else plain_step, make if kit.ours else InnerMlp)(kit)

    return loop


class InnerMlp(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = mlp()

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.inner(x)


def plain_step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
    x, y = kit.batch(number)
    loss_of(wrapped(x), y).backward()


def streamed(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        loss_of(torch.cat(list(wrapped(x))), y).backward()

    return per_step(step, Streaming)(kit) if kit.ours else per_step(plain_step, InnerMlp)(kit)


# --- nested and unusual backwards ----------------------------------------------------------------------------------------


class Checkpointed(nn.Module):
    """All of it, or its first layer, within reentrant checkpoints; ``hide`` what it returns."""

    def __init__(self, whole: bool, hide: bool, reentrant: bool, levels: int = 1) -> None:
        super().__init__()
        self.inner = mlp()
        self.whole, self.hide, self.reentrant, self.levels = whole, hide, reentrant, levels

    def run(self, part: Any, x: torch.Tensor, levels: int) -> torch.Tensor:
        if levels == 0:
            return part(x)
        deeper = lambda x: self.run(part, x * 1.0, levels - 1)  # noqa: E731
        return checkpoint(deeper, x, use_reentrant=self.reentrant)

    def forward(self, x: torch.Tensor) -> Any:
        x = x.clone().requires_grad_()
        if self.whole:
            out = self.run(self.inner, x, self.levels)
        else:
            out = self.inner[2](self.inner[1](self.run(self.inner[0], x, self.levels)))
        return Holder(out) if self.hide else out


def checkpointed(whole: bool, hide: bool, levels: int = 1) -> Callable[[Kit], list[float]]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        out = wrapped(x)
        loss_of(out.value() if isinstance(out, Holder) else out, y).backward()

    def loop(kit: Kit) -> list[float]:
        # torch's wrapper refuses some reentrant ones; the numbers are those of plain layers
        make = (lambda: Checkpointed(whole, hide, True, levels)) if kit.ours else InnerMlp
        return per_step(step, make)(kit)

    return loop


def checkpoint_around(kit: Kit) -> list[float]:
    """The wrapped model itself is called within a reentrant checkpoint: its forward runs in the backward."""

    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        x.requires_grad_()
        out = checkpoint(wrapped, x, use_reentrant=True) if kit.ours else wrapped(x)
        loss_of(out, y).backward()

    return per_step(step)(kit)


class Chunked(nn.Module):
    """A loss in chunks, whose backward runs in the forward (torchtitan 0.3.0); ``hide`` what it returns."""

    def __init__(self, hide: bool) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(4, 8), nn.Linear(8, 1)
        torch.manual_seed(0)
        for one in (self.body, self.head):
            nn.init.normal_(one.weight)
            nn.init.zeros_(one.bias)
        self.hide = hide

    def forward(self, x: torch.Tensor, y: torch.Tensor | None = None) -> Any:
        hidden = torch.tanh(self.body(x))
        if y is None:
            return self.head(hidden)
        cut = hidden.detach().requires_grad_()
        for part, target in zip(cut.chunk(2), y.chunk(2), strict=True):
            loss_of(self.head(part), target).div(2).backward()
        result = (hidden, cut.grad)
        return Holder(result) if self.hide else result  # type: ignore[arg-type]


def chunked_inside(hide: bool) -> Callable[[Kit], list[float]]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        if not kit.ours:
            return plain_step(kit, wrapped, model, optimizer, number)
        result = wrapped(x, y)
        hidden, gradient = result.value() if hide else result
        hidden.backward(gradient)
        return None

    return per_step(step, lambda: Chunked(hide))


class Body(nn.Module):
    """Returns its hidden state; the head is run by the script."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = Chunked(hide=False)

    def forward(self, x: torch.Tensor, whole: bool = False) -> torch.Tensor:
        hidden = torch.tanh(self.inner.body(x))
        return self.inner.head(hidden) if whole else hidden


def chunked_outside(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: Any, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        if not kit.ours:
            loss_of(wrapped(x, True), y).backward()
            return
        hidden = wrapped(x)
        cut = hidden.detach().requires_grad_()
        for part, target in zip(cut.chunk(2), y.chunk(2), strict=True):
            loss_of(model.inner.head(part), target).div(2).backward()
        hidden.backward(cut.grad)

    return per_step(step, Body)(kit)


def retain_graph(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        loss = loss_of(wrapped(x), y)
        if not kit.ours:
            (2 * loss).backward()
            return
        with wrapped.no_sync():
            loss.backward(retain_graph=True)
        loss.backward()

    return per_step(step)(kit)


def two_forwards(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        (loss_of(wrapped(x), y) + loss_of(wrapped(-x), y)).backward()

    return per_step(step)(kit)


def penalty(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        x.requires_grad_()
        out = wrapped(x)
        (slope,) = torch.autograd.grad(out.sum(), x, create_graph=True)
        (loss_of(out, y) + (slope.norm(dim=1) - 1).square().mean()).backward()

    return per_step(step)(kit)


def some_parameters(kit: Kit) -> list[float]:
    """``backward(inputs=...)`` and layers that a forward leaves out."""

    def step(kit: Kit, wrapped: Any, model: Any, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        loss_of(wrapped(x), y).backward()

    return per_step(step, Partly)(kit)


class Partly(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = mlp(1), mlp(2)
        self.calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return self.a(x) if self.calls % 2 else self.b(x)


def in_a_thread(kit: Kit) -> list[float]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        x, y = kit.batch(number)
        loss = loss_of(wrapped(x), y)
        thread = threading.Thread(target=loss.backward)
        thread.start()
        thread.join(60)

    return per_step(step)(kit)


def compiled(where: str, backend: str) -> Callable[[Kit], list[float]]:
    def loop(kit: Kit) -> list[float]:
        torch._dynamo.reset()
        model = mlp()
        if where == "inside" and kit.ours:
            model.compile(backend=backend)
        wrapped = kit.wrap(model)
        called = torch.compile(wrapped, backend=backend) if where == "outside" and kit.ours else wrapped
        optimizer = kit.step_by(torch.optim.SGD(model.parameters(), lr=0.5))
        seen: list[float] = []
        for number in range(STEPS):
            x, y = kit.batch(number)
            optimizer.zero_grad()
            loss_of(called(x), y).backward()
            seen.append(clip(model))
            optimizer.step()
            seen += kit.numbers()
        return seen

    return loop


def compiled_step(kit: Kit) -> list[float]:
    """All of a step in one compiled function, backward and optimizer included."""
    torch._dynamo.reset()
    model = mlp()
    wrapped = kit.wrap(model)
    optimizer = kit.step_by(torch.optim.SGD(model.parameters(), lr=0.5))

    def step(x: torch.Tensor, y: torch.Tensor) -> None:
        optimizer.zero_grad()
        loss_of(wrapped(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.05)
        optimizer.step()

    called = torch.compile(step, backend="aot_eager") if kit.ours else step
    seen: list[float] = []
    for number in range(STEPS):
        called(*kit.batch(number))
        seen += kit.numbers()
    return seen
