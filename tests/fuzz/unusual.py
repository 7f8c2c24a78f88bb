"""Optimizers with unusual state, in plain torch. Each is SGD with something added."""

from __future__ import annotations

from collections import deque

import numpy as np
import torch


class _Descent(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for one in group["params"]:
                if one.grad is not None:
                    one.sub_(self.direction(one, self.state[one], group), alpha=group["lr"])

    def direction(self, one, state, group):
        raise NotImplementedError


class Split(torch.Tensor):
    """A subclass like those of low-bit optimizers. It is lossless, since quantisation would amplify rounding errors."""

    def __new__(cls, high, low):
        return torch.Tensor._make_wrapper_subclass(cls, low.shape, dtype=low.dtype)

    def __init__(self, high, low):
        self.high, self.low = high, low

    def __tensor_flatten__(self):
        return ["high", "low"], None

    @staticmethod
    def __tensor_unflatten__(parts, context, size, stride):
        return Split(parts["high"], parts["low"])

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        aten = torch.ops.aten
        if function in (aten.detach.default, aten.alias.default, aten.clone.default):
            return Split(function(args[0].high), function(args[0].low))
        raise NotImplementedError(function)

    def joined(self):
        return self.high + self.low


class SubclassMomentum(_Descent):
    def direction(self, one, state, group):
        if not state:
            state["momentum"] = Split(torch.zeros_like(one, dtype=torch.bfloat16), torch.zeros_like(one))
        split = state["momentum"]
        momentum = 0.8 * split.joined() + one.grad
        split.high.copy_(momentum)
        split.low.copy_(momentum - split.high)
        return momentum


class History(_Descent):
    """Python and numpy values, a growing deque of tensors, and nested state that appears in the sixth step."""

    def direction(self, one, state, group):
        state["count"] = state.get("count", 0) + 1
        state["scale"] = np.float64(0.99) * state.get("scale", 1.0)
        state.setdefault("recent", deque(maxlen=3)).append(one.grad.clone())
        direction = sum(state["recent"]) * float(state["scale"]) / 3
        if state["count"] > 5:
            if "late" not in state:
                state["late"] = {"anchor": [one.t().clone()]}
            direction += 0.1 * (one - state["late"]["anchor"][0].t())
        return direction


class GroupCounter(_Descent):
    """Counts in ``param_groups``, as Prodigy and the schedule-free optimizers do."""

    def direction(self, one, state, group):
        group["k"] = group.get("k", 0) + 1
        return one.grad * (1 + group["k"] % 7 / 7)


class Lookahead(_Descent):
    """Keeps slow weights and a counter outside ``state``. Only ``state_dict`` shows them."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.count, self.slow = 0, []

    def direction(self, one, state, group):
        return one.grad

    @torch.no_grad()
    def step(self, closure=None):
        fast = [one for group in self.param_groups for one in group["params"]]
        self.slow += [one.clone() for one in fast[len(self.slow) :]]
        super().step()
        self.count += 1
        if self.count % 3 == 0:
            for one, slow in zip(fast, self.slow, strict=True):
                one.copy_(slow.lerp_(one, 0.5))

    def state_dict(self):
        return super().state_dict() | {"count": self.count, "slow": list(self.slow)}

    def load_state_dict(self, state_dict):
        super().load_state_dict({key: state_dict[key] for key in ("state", "param_groups")})
        self.count, self.slow = state_dict["count"], [one.clone() for one in state_dict["slow"]]


class SeededNoise(_Descent):
    """Adds noise that follows from a step count in its state."""

    def generator(self, state):
        state["count"] = state.get("count", 0) + 1
        return torch.Generator().manual_seed(state["count"])

    def direction(self, one, state, group):
        return one.grad + 0.05 * torch.randn(one.shape, generator=self.generator(state)).to(one.dtype)


class GeneratorNoise(SeededNoise):
    """Keeps a generator in its state."""

    def generator(self, state):
        return state.setdefault("generator", torch.Generator().manual_seed(3))


class GlobalNoise(SeededNoise):
    """Draws from the global generator, which a restarted process does not get back."""

    def generator(self, state):
        return None
