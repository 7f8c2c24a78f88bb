"""Encoding of Python values, and of nested containers with tensors, as size-limited JSON. No I/O.

``str``, finite ``float`` (shortest repr, exact), ``int``, ``bool``, ``None``, ``list`` and ``dict`` with string
keys map directly to JSON. Everything else becomes an object whose key ``"!"`` names its kind; ``_Decoder`` lists
the kinds. The ``classes`` module defines which classes a value may name.
"""

from __future__ import annotations

import datetime
import enum
import json
import math
import random
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from decimal import Decimal
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath
from types import BuiltinFunctionType, FunctionType
from typing import Any, NoReturn, cast

import numpy as np
import torch
from torch import nn
from torch.distributed.tensor import DTensor

from torchft_plus.core.state.errors import StateError, UnsupportedStateError
from torchft_plus.core.state.model import classes
from torchft_plus.core.state.model.composite import local_of, parts_of, sparse_from
from torchft_plus.core.state.model.memory import contiguous_local, dtype_by_name, dtype_name, memory_of
from torchft_plus.core.state.model.placement import as_dtensor, placement_names
from torchft_plus.core.state.model.strides import unusual_strides, with_strides

Json = dict[str, Any] | list[Any] | str | int | float | bool | None

MAX_DEPTH = 64
MAX_JSON_BYTES = 64 << 20
MAX_INT_BITS = 1024
MAX_INLINE_TENSOR_BYTES = 16 << 10

_TAG = "!"
_HOW_TO_REGISTER = (
    "register it as numbers, strings, lists and dicts (register_values), as tensors (register_tensors), "
    "or turn it into these in state_dict() and load_state_dict(), or in a pair of callables (register_state_dict)"
)

EncodeTensor = Callable[[str, torch.Tensor], Json]
DecodeTensor = Callable[[str], torch.Tensor]


def _fields(*names: str) -> Callable[[Any], list[Any]]:
    return lambda value: [getattr(value, name) for name in names]


def _text(value: object) -> list[str]:
    return [str(value)]


def _decimal(text: str) -> Decimal:
    number = Decimal(text)
    # Converting a number with a huge exponent to an integer would take unbounded time and memory.
    if abs(number.adjusted()) > MAX_INT_BITS:
        raise ValueError("the exponent is too large")
    return number


def _fraction(numerator: int, denominator: int) -> Fraction:
    # With two arguments, ``Fraction`` does not parse text such as "1e999999999".
    return Fraction(numerator, denominator)


_BY_ARGUMENTS: dict[type, tuple[Callable[[Any], list[Any]], Callable[..., Any]]] = {
    bytes: (lambda value: [value.hex()], bytes.fromhex),
    bytearray: (lambda value: [value.hex()], bytearray.fromhex),
    complex: (_fields("real", "imag"), complex),
    range: (_fields("start", "stop", "step"), range),
    slice: (_fields("start", "stop", "step"), slice),
    Fraction: (_fields("numerator", "denominator"), _fraction),
    Decimal: (_text, _decimal),
    PosixPath: (_text, PosixPath),
    PurePosixPath: (_text, PurePosixPath),
    datetime.timedelta: (_fields("days", "seconds", "microseconds"), datetime.timedelta),
    datetime.datetime: (_text, datetime.datetime.fromisoformat),
    datetime.date: (_text, datetime.date.fromisoformat),
    torch.Size: (list, lambda *sizes: torch.Size(sizes)),
    # Only the type, because the same rank of another group may use another GPU.
    torch.device: (_fields("type"), torch.device),
}
"""Types that are rebuilt from a few arguments: how to get those, and what to call."""
_MAKERS = {kind.__name__: make for kind, (_, make) in _BY_ARGUMENTS.items()}
_CONSTANTS: dict[str, object] = {
    repr(value): value
    for value in (
        *(
            constant
            for constant in vars(torch).values()
            if type(constant) in (torch.dtype, torch.layout, torch.memory_format)
        ),
        *(bool, int, float, str, list, tuple, dict, set, deque, Counter, OrderedDict),
    )
}
_MAPPINGS = (dict, Counter, OrderedDict, defaultdict)
_BIT_GENERATORS = {
    kind.__name__: kind
    for kind in (np.random.PCG64, np.random.PCG64DXSM, np.random.MT19937, np.random.Philox, np.random.SFC64)
}
_NUMPY_NUMBERS: tuple[type, ...] = (np.bool_, np.integer, np.float16, np.float32, np.float64)
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


@dataclass(slots=True)
class Scope:
    """The objects that one owner's state may refer to, besides plain values."""

    packages: frozenset[str] = frozenset()
    """Installed packages whose objects may be rebuilt."""
    tensors: Callable[[], Iterable[torch.Tensor]] = tuple
    """Returns tensors whose device meshes a DTensor may use."""
    functions: dict[str, object] = field(default_factory=dict[str, object])
    """Functions and classes that the state held at registration, by path. A joiner has its own at the same paths."""
    registering: bool = False
    """True during the capture at registration, which fills ``functions``."""


def encode(
    value: object,
    path: str,
    encode_tensor: EncodeTensor | None = None,
    scope: Scope | None = None,
    objects: dict[str, Any] | None = None,
) -> Json:
    """Encode a value or a nested container as JSON.

    Args:
        value: The value. docs/api.md lists the supported types.
        path: Name of ``value``. It is extended by the keys for error messages and for ``encode_tensor``.
        encode_tensor: Returns the JSON that represents a tensor. If None, tensors are inlined (at most 16 KiB
            each).
        scope: What else the value may refer to.
        objects: If given, an object that occurs twice keeps its identity. On entry it holds the objects that the
            receiver also has; all mutable objects of ``value`` are added to it, by path.

    Raises:
        StateError: The value holds an unsupported type or exceeds a limit.
    """
    return _Encoder(encode_tensor or inline_tensor, scope or Scope(), objects).encode(value, path, 0)


class _Encoder:
    def __init__(self, encode_tensor: EncodeTensor, scope: Scope, objects: dict[str, Any] | None) -> None:
        self._encode_tensor = encode_tensor
        self._scope = scope
        self._objects = objects
        self._paths = {id(known): path for path, known in (objects or {}).items()}

    def encode(self, value: Any, path: str, depth: int) -> Json:
        kind: type = type(value)  # pyright: ignore[reportUnknownVariableType]
        if value is None or kind is str or kind is bool:
            return value
        if kind is float:
            return value if math.isfinite(value) else {_TAG: "float", "value": repr(value)}
        if kind is int:
            if value.bit_length() > MAX_INT_BITS:
                raise UnsupportedStateError(
                    f"{path} is an integer of {value.bit_length()} bits, above {MAX_INT_BITS}: split it"
                )
            return value
        if depth > MAX_DEPTH:
            raise UnsupportedStateError(
                f"{path[:200]} is nested deeper than {MAX_DEPTH} levels: flatten it before it is registered"
            )
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path, depth + 1)
        if kind is not dict and kind is not list:
            node = self._immutable(value, path, depth + 1)
            if node is not None:
                return node
        if self._objects is not None:
            if id(value) in self._paths:
                return {_TAG: "same", "path": self._paths[id(value)]}
            if self._objects.setdefault(path, value) is value:  # The keys 1 and "1" give the same path.
                self._paths[id(value)] = path
        return self._mutable(value, path, depth + 1)

    def _items(self, items: Iterable[object], path: str, depth: int) -> list[Json]:
        return [self.encode(item, f"{path}/{index}", depth) for index, item in enumerate(items)]

    def _named(self, items: Mapping[str, object], path: str, depth: int) -> dict[str, Json]:
        return {key: self.encode(item, f"{path}/{key}", depth) for key, item in items.items()}

    def _immutable(self, value: Any, path: str, depth: int) -> Json:
        """Encode an immutable value. Return None if ``value`` is of another kind."""
        kind = type(cast("object", value))
        if kind is tuple:
            return {_TAG: "tuple", "items": self._items(value, path, depth)}
        if kind in _BY_ARGUMENTS:
            arguments_of, _ = _BY_ARGUMENTS[kind]
            arguments = self._items(arguments_of(value), path, depth)
            return {_TAG: "made", "class": kind.__name__, "items": arguments}
        if classes.is_record(kind):
            items = [value.value] if issubclass(kind, enum.Enum) else value
            return {
                _TAG: "record",
                "class": classes.class_name(kind),
                "items": self._items(items, path, depth),
            }
        if issubclass(kind, _NUMPY_NUMBERS):
            return {
                _TAG: "number",
                "dtype": value.dtype.name,
                "value": self.encode(value.item(), path, depth),
            }
        for base in (int, float):
            if isinstance(value, base):
                return self.encode(base(value), path, depth)
        if isinstance(value, str):
            return str.__str__(value)
        if (
            isinstance(value, torch.dtype | torch.layout | torch.memory_format | type)
            and repr(value) in _CONSTANTS
        ):
            return {_TAG: "constant", "name": repr(value)}
        if isinstance(value, np.dtype) and not cast("np.dtype[Any]", value).hasobject:
            return {_TAG: "numpy dtype", "name": cast("np.dtype[Any]", value).str}
        if isinstance(value, FunctionType | BuiltinFunctionType | type):
            return self._function(value, path)
        return None

    def _function(self, value: object, path: str) -> Json:
        known = self._scope.functions
        if self._scope.registering:
            known[path] = value
        if path in known:
            known_code = getattr(known[path], "__code__", known[path])
            if known_code is getattr(value, "__code__", value):
                return {_TAG: "function", "path": path}
        for other, function in known.items():
            if function is value:
                return {_TAG: "function", "path": other}
        return _refuse(value, path)

    def _mutable(self, value: Any, path: str, depth: int) -> Json:
        kind = type(cast("object", value))
        if issubclass(kind, dict):
            return self._mapping(value, path, depth)
        if issubclass(kind, list):
            return self._items(value, path, depth)
        if kind is deque:
            return {_TAG: "deque", "maxlen": value.maxlen, "items": self._items(value, path, depth)}
        if kind in (set, frozenset):
            return {_TAG: kind.__name__, "keys": sorted(self._key(item, path)[0] for item in value)}
        if kind is np.ndarray or issubclass(kind, np.generic):
            return self._array(value, path)
        if kind in _GENERATORS:
            return {_TAG: "generator", "state": encode(_generator_state(value), path)}
        if classes.is_trusted(kind, self._scope.packages) and classes.blank(kind) is not None:
            attributes = self._named(classes.attributes_of(value), path, depth)
            return {_TAG: "object", "class": classes.class_name(kind), "fields": attributes}
        return _refuse(value, path)

    def _mapping(self, value: dict[Any, Any], path: str, depth: int) -> Json:
        kind = type(value)
        named = _TAG not in value and all(type(key) is str for key in value)
        if kind is dict and named:
            return self._named(value, path, depth)
        if kind not in _MAPPINGS and not classes.is_trusted(kind, self._scope.packages):
            kind = dict
        node: dict[str, Json] = {_TAG: "mapping", "class": classes.class_name(kind)}
        if named:
            node["fields"] = self._named(value, path, depth)
        else:
            keys = [self._key(key, path) for key in value]
            items = zip(keys, value.values(), strict=True)
            node["entries"] = {
                text: self.encode(item, f"{path}/{name}", depth) for (text, name), item in items
            }
        if issubclass(kind, defaultdict):
            node["factory"] = self.encode(
                cast("Any", value).default_factory, f"{path}/default_factory", depth
            )
        attributes = getattr(value, "__dict__", None) if kind is not dict else None
        if attributes:  # A module's state dict has its versions in one.
            node["attributes"] = "items" if attributes is value else self._named(attributes, path, depth)
        return node

    def _key(self, key: object, path: str) -> tuple[str, str]:
        """Return a key as JSON text, and its part of a path."""
        by_id = type(key) is int and key in self._paths
        if by_id or (isinstance(key, torch.Tensor) and id(key) in self._paths):
            # Optimizers use their parameters as keys, or the ids of these.
            name = self._paths[cast("int", key) if by_id else id(key)]
            return json.dumps({_TAG: "id" if by_id else "same", "path": name}), name
        text = json.dumps(
            _Encoder(_no_tensor, self._scope, None).encode(key, f"key of {path}", MAX_DEPTH - 8)
        )
        return text, _key_name(key, text)

    def _array(self, value: Any, path: str) -> Json:
        array = np.asarray(value)
        if array.dtype.hasobject or array.dtype.names:
            _refuse(value, path)
        fortran = array.flags.f_contiguous and not array.flags.c_contiguous
        data = np.require(array.T if fortran else array, requirements=["C", "W"]).reshape(-1).view(np.uint8)
        small = array.nbytes <= MAX_INLINE_TENSOR_BYTES
        return {
            _TAG: "array",
            "dtype": array.dtype.str,
            "shape": None if isinstance(value, np.generic) else list(array.shape),
            "order": "F" if fortran else "C",
            "data": data.tobytes().hex() if small else self._encode_tensor(path, torch.from_numpy(data)),  # pyright: ignore[reportUnknownMemberType]
        }

    def _tensor(self, tensor: torch.Tensor, path: str, depth: int) -> Json:
        kind = type(tensor)
        parts = parts_of(tensor)
        if parts is None:
            plain = self._encode_tensor(path, tensor)
            if kind in (torch.Tensor, nn.Parameter, DTensor):
                return plain
            return {_TAG: "cast", "class": classes.class_name(kind), "tensor": plain}
        node: dict[str, Any] = {"shape": list(tensor.shape), "requires_grad": tensor.requires_grad}
        if isinstance(tensor, DTensor):
            local = self._tensor(local_of(tensor), path, depth)
            placements = list(placement_names(tensor) or ())
            return node | {
                _TAG: "dtensor",
                "local": local,
                "placements": placements,
                "strides": list(tensor.stride()),
            }
        node["parts"] = self._named(parts, path, depth)
        if not hasattr(tensor, "__tensor_flatten__"):
            coalesced = tensor.layout is torch.sparse_coo and tensor.is_coalesced()
            return node | {_TAG: "sparse", "layout": repr(tensor.layout), "coalesced": coalesced}
        if tensor.is_nested:
            _refuse(tensor, path)
        encoder = _Encoder(self._encode_tensor, _with_package(self._scope, kind), None)
        context = encoder.encode(cast("Any", tensor).__tensor_flatten__()[1], f"{path}/context", depth)
        node |= {"class": classes.class_name(kind), "context": context, "strides": list(tensor.stride())}
        return node | {_TAG: "subclass"}


def _key_name(key: object, text: str) -> str:
    """Return a key's part of a path. For other types it is the JSON ``text``, because ``str`` may show an address."""
    return str(key) if isinstance(key, str | int | float) else text


def _with_package(scope: Scope, kind: type) -> Scope:
    return replace(scope, packages=scope.packages | classes.packages_of(kind))


def _refuse(value: object, path: str) -> NoReturn:
    kind = f"{type(value).__module__}.{type(value).__qualname__}"
    raise UnsupportedStateError(
        f"{path} is a {kind}, which is neither a tensor nor a plain value: {_HOW_TO_REGISTER}"
    )


def _no_tensor(path: str, _tensor: torch.Tensor) -> Json:
    raise UnsupportedStateError(f"{path} is a tensor: use a string or a number as the key")


def _generator_state(generator: Any) -> tuple[object, ...]:
    if isinstance(generator, torch.Generator):
        return "torch", generator.device.type, generator.get_state().numpy().tobytes()
    if isinstance(generator, random.Random):
        return "python", generator.getstate()
    if isinstance(generator, np.random.Generator):
        return "numpy", generator.bit_generator.state
    return "legacy numpy", generator.get_state(legacy=False)


def _generator_from(state: object, own: object) -> object:
    """Inverse of ``_generator_state``; ``own`` is used if it is of the same kind."""
    generator: Any
    match state:
        case "torch", str(device), bytes(data):
            generator = own if isinstance(own, torch.Generator) else torch.Generator(device)
            generator.set_state(torch.frombuffer(bytearray(data), dtype=torch.uint8))
        case "python", _:
            generator = own if isinstance(own, random.Random) else random.Random()
            generator.setstate(cast("Any", state)[1])
        case "numpy", {"bit_generator": str(name)}:
            generator = (
                own if isinstance(own, np.random.Generator) else np.random.Generator(_BIT_GENERATORS[name]())
            )
            generator.bit_generator.state = cast("Any", state)[1]
        case "legacy numpy", {"bit_generator": str(name)}:
            generator = (
                own
                if isinstance(own, np.random.RandomState)
                else np.random.RandomState(_BIT_GENERATORS[name]())
            )
            generator.set_state(cast("Any", state)[1])
        case _:
            raise ValueError("it is not the state of a generator")
    return generator


def inline_tensor(path: str, tensor: torch.Tensor) -> Json:
    """Encode a tensor of at most 16 KiB by value, for example a learning rate that is a tensor.

    Raises:
        StateError: The tensor is larger.
    """
    local = contiguous_local(tensor, path)
    size_bytes = local.numel() * local.element_size()
    if size_bytes > MAX_INLINE_TENSOR_BYTES:
        raise UnsupportedStateError(
            f"{path} is a tensor of {size_bytes} bytes, above the {MAX_INLINE_TENSOR_BYTES} allowed in "
            "plain values: "
            "register it with register_tensors or register_state_dict"
        )
    strides = unusual_strides(local_of(tensor))
    return {
        _TAG: "tensor",
        "dtype": dtype_name(local.dtype),
        "shape": list(local.shape),
        "data": memory_of(local.cpu()).hex(),
        "device": local.device.type,
        "strides": strides and list(strides),
        "requires_grad": tensor.requires_grad,
    }


def reference(name: str) -> Json:
    """Return the node that refers to the manifest's tensor ``name`` in a tree."""
    return {_TAG: "ref", "name": name}


def decode(
    value: Json,
    path: str,
    decode_tensor: DecodeTensor | None = None,
    scope: Scope | None = None,
    objects: Mapping[str, Any] | None = None,
) -> Any:
    """Inverse of ``encode``; ``decode_tensor`` gives the tensor for a name.

    Containers, objects and generators that ``objects`` has at the same path are updated in place, because their owner may
    hold them elsewhere, too.

    Raises:
        StateError: ``value`` is not what ``encode`` makes.
    """
    return _Decoder(decode_tensor, scope or Scope(), dict(objects or {})).decode(value, path, 0)


class _Decoder:
    def __init__(self, decode_tensor: DecodeTensor | None, scope: Scope, objects: dict[str, Any]) -> None:
        self._decode_tensor = decode_tensor
        self._scope = scope
        self._unused = objects
        """The receiver's own objects that have not been used as a decoding target yet."""
        self._decoded: dict[str, Any] = {}

    def decode(self, value: Json, path: str, depth: int) -> Any:
        if not isinstance(value, list | dict):
            return value
        if depth > MAX_DEPTH:
            raise StateError(f"{path[:200]} is nested deeper than {MAX_DEPTH} levels")
        try:
            if isinstance(value, list):
                own = self._own(path, list, list)
                own[:] = self._items(value, path, depth + 1)
                return own
            if _TAG not in value:
                return _refill(self._own(path, dict, dict), self._named(value, path, depth + 1))
            return self._tagged(value, path, depth + 1)
        except StateError:
            raise
        except Exception as error:
            raise StateError(
                f"{path} holds an object that cannot be decoded ({error}): {str(value)[:80]}"
            ) from error

    def _own(self, path: str, kind: type, make: Callable[[], Any]) -> Any:
        """Return the object to fill in. It is known by its path from now on, so that its contents may refer to it."""
        own = self._unused.pop(path, None)
        own = own if type(own) is kind else make()
        self._decoded.setdefault(path, own)
        return own

    def _known(self, path: str) -> Any:
        return self._decoded[path] if path in self._decoded else self._unused[path]

    def _items(self, items: list[Json], path: str, depth: int) -> list[Any]:
        return [self.decode(item, f"{path}/{index}", depth) for index, item in enumerate(items)]

    def _named(self, items: dict[str, Json], path: str, depth: int) -> dict[str, Any]:
        return {key: self.decode(item, f"{path}/{key}", depth) for key, item in items.items()}

    def _tagged(self, node: dict[str, Any], path: str, depth: int) -> Any:
        match node[_TAG]:
            case "ref" if self._decode_tensor is not None:
                return self._decode_tensor(str(node["name"]))
            case "float" if node["value"] in ("nan", "inf", "-inf"):
                return float(node["value"])
            case "tuple":
                return tuple(self._items(node["items"], path, depth))
            case "made":
                return _MAKERS[node["class"]](*self._items(node["items"], path, depth))
            case "record" if classes.is_record(kind := classes.find_class(node["class"], path)):
                items = self._items(node["items"], path, depth)
                if issubclass(kind, enum.Enum):
                    return classes.member_of(kind, items[0])
                return tuple.__new__(kind, items)  # pyright: ignore
            case "number" if np.dtype(node["dtype"]).kind in "biuf":
                number = _checked(self.decode(node["value"], path, depth), int, float)
                return np.dtype(node["dtype"]).type(number)
            case "constant":
                return _CONSTANTS[node["name"]]
            case "numpy dtype":
                return np.dtype(str(node["name"]))
            case "function":
                return self._scope.functions[node["path"]]
            case "same":
                return self._known(node["path"])
            case "id":
                return id(self._known(node["path"]))
            case "tensor":
                return _decode_inline(node)
            case "cast" | "sparse" | "subclass" | "dtensor":
                return self._tensor(node, path, depth)
            case _:
                value = self._mutable(node, path, depth)
                self._decoded.setdefault(path, value)
                return value

    def _mutable(self, node: dict[str, Any], path: str, depth: int) -> Any:
        own = self._unused.get(path)
        match node[_TAG]:
            case "mapping":
                return self._mapping(node, path, depth)
            case "deque":
                if getattr(own, "maxlen", None) != node["maxlen"]:
                    self._unused.pop(path, None)
                queue = self._own(path, deque, lambda: deque[Any](maxlen=node["maxlen"]))
                queue.clear()
                queue.extend(self._items(node["items"], path, depth))
                return queue
            case "set" | "frozenset":
                keys = frozenset(self._key(text, path)[0] for text in node["keys"])
                return _refill(self._own(path, set, set), keys) if node[_TAG] == "set" else keys
            case "array":
                return self._array(node, own, path, depth)
            case "generator":
                return _generator_from(decode(node["state"], path), own)
            case "object" if classes.is_trusted(
                kind := classes.find_class(node["class"], path), self._scope.packages
            ):
                value = self._own(path, kind, lambda: classes.blank(kind))
                classes.set_attributes(value, self._named(node["fields"], path, depth))
                return value
            case _:
                raise ValueError("its kind is unknown or not allowed")

    def _mapping(self, node: dict[str, Any], path: str, depth: int) -> Any:
        kind: Any = {classes.class_name(mapping_type): mapping_type for mapping_type in _MAPPINGS}.get(
            node["class"]
        )
        if kind is None:
            kind = classes.find_class(node["class"], path)
            if not classes.is_trusted(kind, self._scope.packages):
                raise ValueError("its class is not allowed")
        value = self._own(path, kind, lambda: dict.__new__(kind))  # pyright: ignore[reportUnknownMemberType, reportUnknownLambdaType]
        items: dict[Any, Any] = self._named(node.get("fields", {}), path, depth)
        for text, item in node.get("entries", {}).items():
            key, name = self._key(text, path)
            items[key] = self.decode(item, f"{path}/{name}", depth)
        # The methods of a subclass may need attributes that are not set yet.
        base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
        base.clear(value)
        for key, item in items.items():
            base.__setitem__(value, key, item)
        if "factory" in node:
            value.default_factory = self.decode(node["factory"], path, depth)
        if node.get("attributes") == "items":
            object.__setattr__(value, "__dict__", value)
        elif "attributes" in node:
            vars(value).update(self._named(node["attributes"], path, depth))
        return value

    def _key(self, text: str, path: str) -> tuple[Any, str]:
        node = json.loads(text)
        match node:
            case {"!": "same" | "id", "path": str(name)}:
                return self.decode(node, path, 0), name
            case _:
                key = decode(node, f"key of {path}", scope=self._scope)
                return key, _key_name(key, text)

    def _array(self, node: dict[str, Any], own: Any, path: str, depth: int) -> Any:
        data = node["data"]
        raw = bytearray.fromhex(data) if isinstance(data, str) else self._as_tensor(data, path, depth).numpy()
        # This refuses dtypes that hold objects.
        array: Any = np.frombuffer(raw, np.dtype(str(node["dtype"])))
        if node["shape"] is None:
            return array[0]
        array = array.reshape(node["shape"], order=node["order"])
        if (
            type(own) is np.ndarray
            and own.flags.writeable
            and (own.dtype, own.shape) == (array.dtype, array.shape)
        ):  # pyright: ignore
            own[...] = array
            return cast("Any", own)
        return array

    def _as_tensor(self, node: Json, path: str, depth: int) -> Any:
        return _checked(self.decode(node, path, depth), torch.Tensor)

    def _parts(self, node: dict[str, Any], path: str, depth: int) -> dict[str, torch.Tensor]:
        return {name: self._as_tensor(part, f"{path}/{name}", depth) for name, part in node["parts"].items()}

    def _tensor(self, node: dict[str, Any], path: str, depth: int) -> torch.Tensor:
        if node[_TAG] == "dtensor":
            local = self._as_tensor(node["local"], path, depth)
            shape = tuple(node["shape"])
            placements = tuple(node["placements"])
            tensor = as_dtensor(local, path, placements, shape, self._scope.tensors(), tuple(node["strides"]))
        elif node[_TAG] == "sparse":
            parts = self._parts(node, path, depth)
            layout = _CONSTANTS[node["layout"]]
            tensor = sparse_from(parts, cast("torch.layout", layout), node["shape"], node["coalesced"])
        else:
            kind: Any = classes.find_class(node["class"], path)
            if not issubclass(kind, torch.Tensor):
                raise ValueError("its class is not a tensor")
            if node[_TAG] == "cast":
                tensor = self._as_tensor(node["tensor"], path, depth)
                return tensor if type(tensor) is kind else tensor.as_subclass(kind)
            decoder = _Decoder(self._decode_tensor, _with_package(self._scope, kind), {})
            context = decoder.decode(node["context"], f"{path}/context", depth)
            parts = self._parts(node, path, depth)
            shape = torch.Size(node["shape"])
            tensor = cast("Any", kind).__tensor_unflatten__(parts, context, shape, tuple(node["strides"]))
        return tensor.requires_grad_() if node["requires_grad"] and not tensor.requires_grad else tensor


def _checked(value: Any, *kinds: type) -> Any:
    """Check a decoded value before it is used. Another object's attributes, and so its methods, are the sender's choice."""
    if not isinstance(value, kinds):
        raise ValueError(f"a {kinds[0].__name__} was expected")
    return value


def _refill(container: Any, items: Any) -> Any:
    container.clear()
    container.update(items)
    return container


def _decode_inline(node: dict[str, Any]) -> torch.Tensor:
    data = node["data"]
    if len(data) > 2 * MAX_INLINE_TENSOR_BYTES:
        raise ValueError("the tensor is too large")
    raw = (
        torch.frombuffer(bytearray.fromhex(data), dtype=torch.uint8)
        if data
        else torch.empty(0, dtype=torch.uint8)
    )
    tensor = raw.view(dtype_by_name(node["dtype"])).reshape([int(size) for size in node["shape"]])
    if node["device"] == "cuda" and torch.cuda.is_available():
        tensor = tensor.cuda()
    return with_strides(tensor, node.get("strides")).requires_grad_(node.get("requires_grad") is True)


def canonical(value: Json) -> str:
    """Return a text that is identical for equal values: JSON with sorted keys and no whitespace.

    A NumPy number equals the Python number, and any mapping equals the dict of its items, because a script's own
    ``load`` often converts these.
    """
    text = json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False)
    if '{"!":"number"' in text or '{"!":"mapping"' in text:
        return json.dumps(_without_types(value), sort_keys=True, separators=(",", ":"))
    return text


def _without_types(value: Json) -> Json:
    if isinstance(value, list):
        return [_without_types(item) for item in value]
    if not isinstance(value, dict):
        return value
    if value.get(_TAG) == "number":
        return value["value"]
    if value.get(_TAG) == "mapping":
        return _without_types(value["fields"] if "fields" in value else {_TAG: value["entries"]})
    return {key: _without_types(item) for key, item in value.items()}


def parse_json(data: bytes | bytearray, what: str) -> Json:
    """Parse untrusted JSON of limited size.

    Raises:
        StateError: The data is too large, too deeply nested or not valid JSON.
    """
    if len(data) > MAX_JSON_BYTES:
        raise StateError(f"{what} has {len(data)} bytes, above the limit of {MAX_JSON_BYTES}")
    try:
        return json.loads(data, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        raise StateError(f"{what} is not valid JSON: {error}") from error


def _refuse_constant(text: str) -> float:
    raise ValueError(f"{text} is not a valid JSON number")
