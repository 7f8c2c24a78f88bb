"""Typical training loops, for torch's DDP and for ours: the same lines, the same numbers."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
from ddp_graphs import (
    Holder,
    Output,
    Slotted,
    checkpoint_around,
    checkpointed,
    chunked_inside,
    chunked_outside,
    compiled,
    compiled_step,
    in_a_thread,
    penalty,
    plain_step,
    retain_graph,
    returns,
    some_parameters,
    streamed,
    two_forwards,
)
from ddp_kit import STEPS, Kit, clip, loss_of, mlp, per_step
from torch import nn

# --- accumulation ----------------------------------------------------------------------------------------------------------


def accumulated(how: str) -> Callable[[Kit], list[float]]:
    def step(kit: Kit, wrapped: Any, model: nn.Module, optimizer: Any, number: int) -> None:
        for part in range(3):
            x, y = kit.batch(number, part)
            last = part == 2
            if how == "flag":
                wrapped.require_backward_grad_sync = last
                loss_of(wrapped(x), y).backward()
            else:
                with contextlib.nullcontext() if last else wrapped.no_sync():
                    loss_of(wrapped(x), y).backward()

    return per_step(step)


# --- the position of zero_grad, and other variations -----------------------------------------------------------------------


def ordered(
    zero: str = "first", *, models: bool = False, to_none: bool = True, between: str = ""
) -> Callable[[Kit], list[float]]:
    """``zero``: "first", "last" or "twice"; ``models``: the model's; ``between``: what else happens."""

    def loop(kit: Kit) -> list[float]:
        model = mlp()
        wrapped = kit.wrap(model)
        optimizer = kit.step_by(torch.optim.AdamW(model.parameters(), lr=0.1))
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        seen: list[float] = []

        def clear() -> None:
            if models:
                model.zero_grad(to_none)
            else:
                optimizer.zero_grad(to_none)

        for number in range(2 * STEPS if between in ("nan", "error", "late error") else STEPS):
            x, y = kit.batch(number)
            if zero in ("first", "twice"):
                clear()
            if zero == "twice":
                clear()
            loss = loss_of(wrapped(x), y)
            if between == "nan" and number % 2:
                continue  # All groups discard the same step.
            try:
                if between == "error" and number % 2:
                    raise MemoryError
                if between == "late error" and number % 2:
                    loss.register_hook(lambda gradient: 1 / 0)
                loss.backward()
            except (MemoryError, ZeroDivisionError):
                clear()
                continue
            seen.append(clip(model))
            optimizer.step()
            if zero == "last":
                clear()
            scheduler.step()
            if between == "evaluate":
                with torch.no_grad():
                    seen.append(float(wrapped(torch.ones(2, 4)).sum()))
            seen += [*kit.numbers(), optimizer.param_groups[0]["lr"]]
        if zero == "first":
            clear()  # a loop may end right after it
        return seen

    return loop


def scaled(zero_by: str) -> Callable[[Kit], list[float]]:
    """GradScaler, with an infinite loss on one replica now and then: every replica skips that step."""

    def loop(kit: Kit) -> list[float]:
        model = mlp()
        wrapped = kit.wrap(model)
        optimizer = kit.step_by(torch.optim.AdamW(model.parameters(), lr=0.1))
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0, growth_interval=2)
        seen: list[float] = []
        for number in range(2 * STEPS):
            x, y = kit.batch(number)
            if zero_by == "optimizer":
                optimizer.zero_grad()
            else:
                model.zero_grad(zero_by == "model")
            loss = loss_of(wrapped(x), y)
            if kit.rank == 0 and number % 3 == 1:
                loss = loss * float("inf")
            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            clip(model, 1.0)
            scaler.step(optimizer)
            scaler.update()
            seen += [*kit.numbers(), scaler.get_scale()]
        return seen

    return loop


def closure(kit: Kit) -> list[float]:
    model = mlp()
    wrapped = kit.wrap(model)
    optimizer = kit.step_by(torch.optim.SGD(model.parameters(), lr=0.5))
    seen: list[float] = []
    for number in range(STEPS):
        x, y = kit.batch(number)

        def compute(x: torch.Tensor = x, y: torch.Tensor = y) -> torch.Tensor:
            optimizer.zero_grad()
            loss = loss_of(wrapped(x), y)
            loss.backward()
            return loss

        assert float(optimizer.step(compute)) > 0  # The step returns the closure's result, as in torch.
        seen += kit.numbers()
    return seen


# --- several models, several optimizers --------------------------------------------------------------------------------------


def towers(kit: Kit) -> list[float]:
    a, b = mlp(1), mlp(2)
    left, right = kit.wrap(a), kit.wrap(b)
    optimizer = kit.step_by(torch.optim.SGD([*a.parameters(), *b.parameters()], lr=0.1))
    seen: list[float] = []
    for number in range(STEPS):
        x, y = kit.batch(number)
        optimizer.zero_grad()
        loss_of(left(x) * right(-x), y).backward()
        seen += [clip(a), clip(b)]
        optimizer.step()
        seen += kit.numbers()
    return seen


def two_optimizers(interleaved: bool) -> Callable[[Kit], list[float]]:
    def loop(kit: Kit) -> list[float]:
        a, b = mlp(1), mlp(2)
        left, right = kit.wrap(a), kit.wrap(b)
        first = kit.step_by(torch.optim.SGD(a.parameters(), lr=0.1))
        second = kit.step_by(torch.optim.AdamW(b.parameters(), lr=0.1))
        seen: list[float] = []
        for number in range(STEPS):
            x, y = kit.batch(number)
            if not interleaved:
                first.zero_grad()
                second.zero_grad()
            loss_of(left(x) + right(x), y).backward()
            first.step()
            if interleaved:
                first.zero_grad()
            second.step()
            if interleaved:
                second.zero_grad()
            seen += kit.numbers()
        return seen

    return loop


def gan(keep_fake: bool) -> Callable[[Kit], list[float]]:
    """Two optimizers in turn; ``keep_fake``: one forward of the generator serves both steps (torch's DCGAN example)."""

    def loop(kit: Kit) -> list[float]:
        torch.manual_seed(3)
        g, d = nn.Linear(4, 4), nn.Linear(4, 1)
        generator, judge = kit.wrap(g), kit.wrap(d)
        g_opt = kit.step_by(torch.optim.Adam(g.parameters(), lr=0.1))
        d_opt = kit.step_by(torch.optim.Adam(d.parameters(), lr=0.1))
        seen: list[float] = []
        for number in range(STEPS):
            x, _ = kit.batch(number)
            d_opt.zero_grad()
            fake = generator(x)
            (judge(fake.detach()).square().mean() + (judge(x) - 1).square().mean()).backward()
            seen.append(clip(d))
            d_opt.step()
            g_opt.zero_grad()
            if not keep_fake:
                fake = generator(x)
            (judge(fake) - 1).square().mean().backward()
            seen.append(clip(g))
            g_opt.step()
            seen += kit.numbers()
        return seen

    return loop


# --- parameters that come and go ------------------------------------------------------------------------------------------


def unfreeze(again: bool) -> Callable[[Kit], list[float]]:
    """The first layer is frozen when wrapped and unfrozen at step 2 (``again``: and frozen at 4, unfrozen at 6)."""

    def loop(kit: Kit) -> list[float]:
        model = mlp()
        if kit.ours:
            model[0].requires_grad_(False)
        wrapped = kit.wrap(model)  # torch's wrapper fixes the trainable set now
        model[0].requires_grad_(False)
        optimizer = kit.step_by(torch.optim.AdamW(model.parameters(), lr=0.1))
        seen: list[float] = []
        for number in range(8):
            if number in (2, 6):
                model[0].requires_grad_(True)
            if again and number == 4:
                model[0].requires_grad_(False)
            x, y = kit.batch(number)
            optimizer.zero_grad()
            loss_of(wrapped(x), y).backward()
            seen.append(clip(model))
            optimizer.step()
            seen += kit.numbers()
        return seen

    return loop


LOOPS: dict[str, Callable[[Kit], list[float]]] = {
    "plain": per_step(plain_step),
    "dataclass": returns(Output, lambda out: out.value),
    "nested dataclass": returns(lambda t: {"a": [Output(t)]}, lambda out: out["a"][0].value),
    "slots": returns(Slotted, lambda out: out.value),
    "dict": returns(lambda t: {"loss": t}, lambda out: out["loss"]),
    "hidden": returns(Holder, lambda out: out.value()),
    "generator": streamed,
    "reentrant part": checkpointed(whole=False, hide=False),
    "reentrant part, hidden": checkpointed(whole=False, hide=True),
    "reentrant whole": checkpointed(whole=True, hide=False),
    "reentrant whole, hidden": checkpointed(whole=True, hide=True),
    "reentrant in reentrant, hidden": checkpointed(whole=True, hide=True, levels=3),
    "reentrant around the wrapper": checkpoint_around,
    "chunked loss inside": chunked_inside(hide=False),
    "chunked loss inside, hidden": chunked_inside(hide=True),
    "chunked loss outside": chunked_outside,
    "retain_graph": retain_graph,
    "two forwards": two_forwards,
    "penalty": penalty,
    "some parameters": some_parameters,
    "in a thread": in_a_thread,
    "compiled outside": compiled("outside", "aot_eager"),
    "compiled outside, eager": compiled("outside", "eager"),
    "compiled inside": compiled("inside", "aot_eager"),
    "compiled step": compiled_step,
    "no_sync": accumulated("no_sync"),
    "require_backward_grad_sync": accumulated("flag"),
    "zero_grad last": ordered("last"),
    "zero_grad twice": ordered("twice"),
    "zero_grad to zeros": ordered("first", to_none=False),
    "zero_grad to zeros, last": ordered("last", to_none=False),
    "zero_grad of the model": ordered("first", models=True),
    "zero_grad of the model, last": ordered("last", models=True),
    "evaluation": ordered("last", between="evaluate"),
    "step thrown away": ordered("first", between="nan"),
    "step thrown away, zero_grad last": ordered("last", between="nan"),
    "error before backward": ordered("first", between="error"),
    "error in backward": ordered("first", between="late error"),
    "error in backward, model's zero_grad": ordered("last", models=True, between="late error"),
    "scaler": scaled("optimizer"),
    "scaler, model's zero_grad": scaled("model"),
    "scaler, zeros": scaled("zeros"),
    "closure": closure,
    "towers": towers,
    "two optimizers": two_optimizers(interleaved=False),
    "two optimizers, interleaved": two_optimizers(interleaved=True),
    "gan": gan(keep_fake=False),
    "gan, one forward": gan(keep_fake=True),
    "unfreeze": unfreeze(again=False),
    "unfreeze and freeze": unfreeze(again=True),
}


def run_loop(name: str, rank: int, lighthouse: str | None) -> list[float] | str:
    """The numbers of a loop on one replica, or what it raised. With ``lighthouse``: ours, else torch's."""
    if lighthouse is None:
        return _guarded(name, Kit(rank))
    from torchft_plus import Manager, ProcessGroupGloo

    manager = Manager(
        ProcessGroupGloo(),
        min_replica_size=2,
        lighthouse_addr=lighthouse,
        job_id=name.replace(" ", "-").replace(",", "").replace("'", ""),
        replica_id=f"replica_{rank}",
        rank=0,
        world_size=1,
        timeout=timedelta(seconds=20),
        digest_every=1,  # reads the whole state at each boundary
    )
    try:
        return _guarded(name, Kit(rank, manager))
    finally:
        manager.shutdown()


def _guarded(name: str, kit: Kit) -> list[float] | str:
    try:
        return LOOPS[name](kit)
    except Exception as error:  # noqa: BLE001 - the test tells it
        import traceback

        return f"{type(error).__name__}: {error}\n{traceback.format_exc()[-1500:]}"
