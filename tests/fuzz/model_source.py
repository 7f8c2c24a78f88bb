"""The model of a loop, as source. The same in all flavours."""

from __future__ import annotations

from fuzz.features import Loop
from fuzz.writer import Writer

WIDTH_IN, WIDTH, WIDTH_OUT = 6, 8, 2
_STATE_METHODS = {
    "extra_state": (
        "",
        "def get_extra_state(self):",
        '    return {"ticks": self.ticks}',
        "",
        "def set_extra_state(self, state):",
        '    self.ticks = state["ticks"]',
    ),
    "own_state_dict": (
        "",
        "def _save_to_state_dict(self, destination, prefix, keep_vars):",
        "    super()._save_to_state_dict(destination, prefix, keep_vars)",
        '    destination[prefix + "ticks"] = torch.tensor(self.ticks)',
        "",
        "def _load_from_state_dict(self, state, prefix, *rest):",
        '    self.ticks = int(state.pop(prefix + "ticks"))',
        "    super()._load_from_state_dict(state, prefix, *rest)",
    ),
}


def has_counter(loop: Loop) -> bool:
    """The model has a Python counter that the loop advances and that only ``state_dict()`` shows."""
    return loop.model.module in _STATE_METHODS


def write_model(out: Writer, loop: Loop) -> None:
    if loop.model.output == "dataclass":
        out.add("@dataclasses.dataclass")
    if loop.model.output in ("dataclass", "object"):
        with out.block("class Output:"):
            if loop.model.output == "dataclass":
                out.add("value: torch.Tensor", "hidden: torch.Tensor")
            else:
                out.add('__slots__ = ("value", "hidden")', "")
                with out.block("def __init__(self, value, hidden):"):
                    out.add("self.value, self.hidden = value, hidden")
        out.add("", "")
    with out.block("class Net(nn.Module):"):
        with out.block("def __init__(self):"):
            _init(out, loop)
        out.add("")
        with out.block("def middle(self, h):"):
            out.add(
                "h = torch.tanh(self.second(h))",
                "return torch.tanh(self.third(h))",
            )
        out.add("")
        with out.block("def forward(self, x):"):
            _forward(out, loop)
        out.add(*_STATE_METHODS.get(loop.model.module, ()))
    out.add("", "")


def _init(out: Writer, loop: Loop) -> None:
    bias = ", bias=False" if "batchnorm" in loop.model.buffers else ""  # a norm takes the bias away again
    out.add("super().__init__()", f"self.first = nn.Linear({WIDTH_IN}, {WIDTH}{bias})")
    if has_counter(loop):
        out.add("self.ticks = 0")
    elif loop.model.module == "weight_norm":
        out.add("nn.utils.parametrizations.weight_norm(self.first)")
    elif loop.model.module == "transposed":
        out.add("self.first.weight = nn.Parameter(self.first.weight.detach().t().contiguous().t())")
    if "batchnorm" in loop.model.buffers:
        out.add(f"self.norm = nn.BatchNorm1d({WIDTH})")
    out.add(
        f"self.second = nn.Linear({WIDTH}, {WIDTH}, bias=False)",
        f"self.third = nn.Linear({WIDTH}, {WIDTH}, bias=False)",
    )
    if loop.model.tied:
        out.add("self.third.weight = self.second.weight")
    if loop.model.dropout:
        out.add("self.dropout = nn.Dropout(0.2)")
    out.add(f"self.head = nn.Linear({WIDTH}, {WIDTH_OUT})")
    if loop.loss.huge:
        out.add(f"self.probe = nn.Parameter(torch.zeros({WIDTH_OUT}))")
    for name, text in (
        ("inplace", f'self.register_buffer("mean", torch.zeros({WIDTH_IN}))'),
        ("rebind", f'self.register_buffer("level", torch.zeros({WIDTH_IN}))'),
        ("counter", 'self.register_buffer("seen", torch.zeros((), dtype=torch.int64))'),
        ("local", f'self.register_buffer("recent", torch.zeros({WIDTH_IN}))'),
        ("scratch", f'self.register_buffer("scratch", torch.zeros({WIDTH_IN}), persistent=False)'),
    ):
        if name in loop.model.buffers:
            out.add(text)


def _forward(out: Writer, loop: Loop) -> None:
    if any(name in loop.model.buffers for name in ("inplace", "rebind", "counter", "local", "scratch")):
        with out.block("if self.training:"):
            for name, text in (
                ("inplace", "self.mean.mul_(0.9).add_(x.detach().mean(0), alpha=0.1)"),
                ("rebind", "self.level = 0.9 * self.level + 0.1 * x.detach().abs().mean(0)"),
                ("counter", "self.seen += len(x)"),
                ("local", "self.recent.copy_(x.detach().mean(0))"),
                ("scratch", "self.scratch.copy_(x.detach().mean(0))"),
            ):
                if name in loop.model.buffers:
                    out.add(text)
    if "inplace" in loop.model.buffers:
        out.add("x = x - self.mean")
    if "rebind" in loop.model.buffers:
        out.add("x = x - self.level")
    out.add("h = self.first(x)")
    if "batchnorm" in loop.model.buffers:
        out.add("h = self.norm(h)")
    out.add("h = torch.tanh(h)")
    if has_counter(loop):
        out.add("h = h * (1 - self.ticks % 5 / 10)")
    if loop.model.checkpoint:
        reentrant = loop.model.checkpoint == "reentrant"
        out.add(f"h = torch.utils.checkpoint.checkpoint(self.middle, h, use_reentrant={reentrant})")
    else:
        out.add("h = self.middle(h)")
    if loop.model.dropout:
        out.add("h = self.dropout(h)")
    out.add("y = self.head(h)")
    if loop.loss.huge:
        out.add("y = y + 0 * self.probe")
    out.add(
        {
            "tensor": "return y",
            "tuple": "return y, h",
            "list": "return [y, h]",
            "dict": 'return {"value": y, "hidden": h}',
        }.get(loop.model.output, "return Output(y, h)")
    )


def value_of(loop: Loop, call: str) -> str:
    """The prediction in what ``call`` returns."""
    return {
        "tensor": call,
        "tuple": f"{call}[0]",
        "list": f"{call}[0]",
        "dict": f'{call}["value"]',
    }.get(loop.model.output, f"{call}.value")
