"""Plain values survive the wire exactly; other values are refused with a clear error."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import json
import math
import random
import sys
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from fractions import Fraction
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from torchft_plus.core.state.model.values import Scope, canonical, decode, encode, parse_json
from torchft_plus.state import StateError

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**300), 2**300)
    | st.floats(allow_nan=False)
    | st.text(max_size=8)
)
KEYS = (
    st.text(max_size=4)
    | st.integers(-5, 5)
    | st.just("!")
    | st.tuples(st.integers(0, 3), st.text(max_size=2))
)
PLAIN = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.lists(inner, max_size=4).map(tuple)
        | st.dictionaries(KEYS, inner, max_size=4)
        | st.dictionaries(KEYS, st.integers(0, 9), max_size=3).map(Counter)
    ),
    max_leaves=20,
)


def _same(a: Any, b: Any) -> bool:
    """Equality that also compares types and the sign of zero."""
    if type(a) is not type(b):
        return False
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(_same(a[key], b[key]) for key in a)
    if isinstance(a, (list, tuple)):
        return len(a) == len(b) and all(map(_same, a, b))
    return a == b and (not isinstance(a, float) or math.copysign(1, a) == math.copysign(1, b))


@settings(max_examples=50)
@given(PLAIN)
def test_round_trip_is_exact(value: Any) -> None:
    text = json.dumps(encode(value, "x"), allow_nan=False)
    assert _same(decode(parse_json(text.encode(), "x"), "x"), value)


@given(st.dictionaries(st.text(max_size=3) | st.integers(0, 9), st.integers(), max_size=5))
def test_canonical_does_not_depend_on_order(value: dict[Any, Any]) -> None:
    backwards = dict(reversed(value.items()))
    assert canonical(encode(value, "x")) == canonical(encode(backwards, "x"))


def test_infinities_nan_and_negative_zero_round_trip() -> None:
    encoded = encode([math.inf, -math.inf, math.nan, -0.0], "x")
    plus, minus, nan, zero = decode(parse_json(json.dumps(encoded, allow_nan=False).encode(), "x"), "x")
    assert (plus, minus) == (math.inf, -math.inf)
    assert math.isnan(nan)
    assert math.copysign(1, zero) == -1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.bool, torch.int64])
@pytest.mark.parametrize("shape", [(), (0,), (2, 3)])
def test_small_tensors_are_encoded_by_value(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    tensor = torch.arange(math.prod(shape), dtype=torch.float32).reshape(shape).to(dtype)
    got = decode(parse_json(json.dumps(encode({"lr": tensor}, "x")).encode(), "x"), "x")["lr"]
    assert got.dtype == dtype
    assert torch.equal(got, tensor)


Point = namedtuple("Point", "x y")
Color = enum.Flag("Color", "RED GREEN")


@dataclasses.dataclass(frozen=True)
class Frozen:
    size: int


class Attributes(dict):
    def __init__(self, **items: Any) -> None:
        super().__init__(items)
        self.__dict__ = self


@pytest.mark.parametrize(
    "value",
    [
        *(b"\0\xff", 1j, range(1, 9, 2), Fraction(1, 3), datetime.timedelta(1, 2, 3), Path("a/b")),
        *({1, "a"}, frozenset({(1, 2)}), deque([1, 2], maxlen=3), Point(1, [2]), Color.RED | Color.GREEN),
        *(OrderedDict(b=1, a=2), defaultdict(list, {2: [1], 1: []}), {1: [1], "1": [2]}, Attributes(a=1)),
        *(Frozen(1), SimpleNamespace(a=1), torch.bfloat16, torch.Size([1, 2]), torch.channels_last),
        *(
            np.float32(0.1),
            np.float64("inf"),
            np.uint64(2**63),
            np.bool_(True),
            np.complex64(1j),
            np.dtype("f2"),
        ),
        *(np.arange(6, dtype=np.int16).reshape(2, 3).T, np.array(1.5), np.zeros((0, 2)), np.array(["ab"])),
    ],
    ids=lambda value: type(value).__name__,
)
def test_ordinary_values_keep_their_type_and_order(value: Any) -> None:
    got = decode(parse_json(json.dumps(encode(value, "x"), allow_nan=False).encode(), "x"), "x")
    assert type(got) is type(value)
    assert got == value if isinstance(value, set) else repr(got) == repr(value)


def test_random_generators_continue_their_sequence() -> None:
    np.random.seed(0)
    states = random.Random(0).getstate(), np.random.get_state(), torch.Generator().manual_seed(0).get_state()
    legacy = np.random.RandomState(1)
    python, numpy, of_torch, copied = decode(encode((*states, legacy), "x"), "x")
    assert python == states[0] and torch.equal(of_torch, states[2])
    np.testing.assert_equal(numpy, states[1])
    assert copied.random() == legacy.random()


def test_a_module_state_dict_keeps_its_versions() -> None:
    saved = torch.nn.BatchNorm1d(2).state_dict()
    assert decode(encode(saved, "x"), "x")._metadata == saved._metadata


def test_canonical_ignores_conversions_that_a_load_function_may_make() -> None:
    typed = defaultdict(int, best=np.float64(0.5), counts=Counter({1: np.int64(2)}))
    assert canonical(encode(typed, "x")) == canonical(encode({"best": 0.5, "counts": {1: 2}}, "x"))


@pytest.mark.parametrize(
    "node",
    [
        {"!": "object", "class": "subprocess.Popen", "fields": {}},
        {"!": "object", "class": "threading.Thread", "fields": {}},
        {"!": "record", "class": "subprocess.Popen", "items": [[]]},
        {"!": "subclass", "class": "subprocess.Popen"},
        {"!": "object", "class": "this.Missing", "fields": {}},
        {"!": "function", "path": "builtins.print"},
        {"!": "array", "dtype": "|O", "shape": [1], "order": "C", "data": "00" * 8},
    ],
)
def test_a_value_cannot_name_other_code(node: dict[str, Any]) -> None:
    with pytest.raises(StateError):
        decode(node, "x")
    assert "this" not in sys.modules


CALLS: list[object] = []


class Open(enum.Enum):
    ONE = 1

    @classmethod
    def _missing_(cls, value: object) -> None:
        CALLS.append(value)


@dataclasses.dataclass
class OfALibrary:
    __module__ = "numpy"

    def __call__(self) -> None:
        CALLS.append(self)


def posing_as_tensor(method: str) -> dict[str, Any]:
    return {
        "!": "object",
        "class": "types.SimpleNamespace",
        "fields": {method: {"!": "function", "path": "f"}},
    }


@pytest.mark.parametrize(
    "node",
    [
        {"!": "array", "dtype": "|u1", "shape": [0], "order": "C", "data": posing_as_tensor("numpy")},
        {"!": "cast", "class": "torch.Tensor", "tensor": posing_as_tensor("as_subclass")},
        {"!": "record", "class": f"{__name__}.Open", "items": ["chosen"]},
        {"!": "object", "class": "numpy.OfALibrary", "fields": {}},
    ],
)
def test_decoding_calls_nothing_that_the_sender_chooses(node: dict[str, Any]) -> None:
    CALLS.clear()
    with pytest.raises(StateError, match="cannot be decoded"):
        decode(node, "x", scope=Scope(functions={"f": lambda *arguments: CALLS.append(arguments)}))
    assert CALLS == []


LONG_RANGE = {"!": "made", "class": "range", "items": [0, 10**6, 1]}


@pytest.mark.parametrize(
    "node",
    [
        {"!": "number", "dtype": "float64", "value": LONG_RANGE},
        {"!": "dict", "items": [LONG_RANGE]},
        {"!": "made", "class": "Fraction", "items": ["1e999999"]},
        {"!": "made", "class": "Decimal", "items": ["1e999999"]},
    ],
)
def test_a_short_encoded_value_cannot_allocate_much_memory(node: dict[str, Any]) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(StateError):
            decode(node, "x")
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("value", "sentence"),
    [
        (object(), "neither a tensor nor a plain value: register it as"),
        ({"a": {"b": iter(())}}, "values/a/b is a builtins.tuple_iterator"),
        (type("Layer", (torch.nn.Module,), {})(), "Layer"),
        (print, "builtin_function_or_method"),
        (2**2000, "integer of 2001 bits"),
        (torch.zeros(5000), "register it with register_tensors"),
        ({torch.zeros(()): 1}, "use a string or a number as the key"),
    ],
)
def test_unsupported_values_are_refused(value: Any, sentence: str) -> None:
    with pytest.raises(StateError, match=sentence):
        encode(value, "values")


def test_depth_is_bounded() -> None:
    deep: Any = 1
    for _ in range(100):
        deep = [deep]
    with pytest.raises(StateError, match="deeper than 64"):
        encode(deep, "x")
    with pytest.raises(StateError, match="deeper than 64"):
        decode(deep, "x")
    with pytest.raises(StateError, match="not valid JSON"):
        parse_json(b"[" * 100_000, "x")


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=6),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["!", "items", "value", "name", "dtype", "shape", "data", "device", "a"]),
            inner,
            max_size=6,
        )
        | st.fixed_dictionaries(
            {"!": st.sampled_from(["float", "tuple", "dict", "counter", "tensor", "ref"])},
            optional={
                "items": inner,
                "value": inner,
                "name": st.text(max_size=3),
                "dtype": st.sampled_from(["float32", "int8", "object"]),
                "shape": st.lists(st.integers(-2, 4), max_size=3),
                "data": st.text("0123456789abcdefg", max_size=8),
                "device": st.just("cpu"),
            },
        )
    ),
    max_leaves=12,
)


@settings(max_examples=50)
@given(JSON)
def test_decoding_arbitrary_input_gives_a_value_or_a_state_error(value: Any) -> None:
    try:
        decode(value, "x", lambda name: torch.zeros(1))
    except StateError as error:
        assert str(error)


def test_non_json_constants_are_refused() -> None:
    with pytest.raises(StateError, match="not a valid JSON number"):
        parse_json(b"[NaN]", "x")
