"""Reads the files that a run has written, without executing any code in them. Large tensors are mapped, not loaded."""

from __future__ import annotations

import contextlib
import csv
import importlib
import io
import json
import math
import mmap
import struct
import warnings
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch

from lighthouse.common import strict_paths
from torchft_plus.core.process.documents import Limits, OverLimit, with_bounded_keys
from torchft_plus.core.process.yaml_documents import parse_yaml
from torchft_plus.core.state.model.composite import leaves
from torchft_plus.tools.verify.chunk_names import chunk_names
from torchft_plus.tools.verify.compare import Contents

_STEP_KEYS = (
    "step",
    "global_step",
    "_step",
    "completed_steps",
    "current_steps",
    "iteration",
    "iter",
    "epoch",
)
_MOST_TEXT_BYTES = 1 << 28
_ZIP_START = b"PK\x03\x04"
_ZIP_END = b"PK\x05\x06"
_ZIP_END_BYTES = 22
_DTYPES = {
    "BOOL": torch.bool,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "C64": torch.complex64,
    **{f"F{bits}": getattr(torch, f"float{bits}") for bits in (16, 32, 64)},
    **{f"I{bits}": getattr(torch, f"int{bits}") for bits in (8, 16, 32, 64)},
    **{f"U{bits}": getattr(torch, f"uint{bits}") for bits in (8, 16, 32, 64)},
}
_BEYOND_TEXT = Limits(values=100_000, characters=8 << 20)
"""What the aliases and the dotted keys of an output may add to the size of its text."""
_KEY_GROWTH = 32
"""How much longer than a text its dotted keys may be. Each number of a long list repeats the list's key."""


class Unreadable(Exception):
    """A file cannot be read. The message says why."""


def read(path: Path) -> Contents:
    """Return the contents of a file. Raises Unreadable."""
    if strict_paths.is_symlink(path):
        return Contents({"link": str(path.readlink())})
    if (reader := _reader_of(path)) is None:
        raise Unreadable("unknown format")
    try:
        with warnings.catch_warnings(action="ignore"):
            return reader(path)
    except Unreadable:
        raise
    except OverLimit as error:
        raise Unreadable(str(error)) from error
    except Exception as error:  # Each parser has its own errors for a damaged file.
        if "weights_only" in str(error):
            raise Unreadable("cannot be loaded with weights_only=True") from error
        raise Unreadable(f"damaged or in another format: {str(error).partition(chr(10))[0][:100]}") from error


def holds_tensors(path: Path) -> bool:
    """Return whether the file is in a format for tensors."""
    if strict_paths.is_symlink(path):
        return False
    return _reader_of(path) in (_safetensors, _torch, _distributed, _numpy)


def _reader_of(path: Path) -> Callable[[Path], Contents] | None:
    if "tfevents" in path.name:
        return _tensorboard
    if reader := _READERS.get(path.suffix.lower()):
        return reader
    if zipfile.is_zipfile(path):
        try:
            with zipfile.ZipFile(path) as archive:
                return _torch if any(name.endswith("/data.pkl") for name in archive.namelist()) else None
        except zipfile.BadZipFile:
            return None
    return None


def _flatten(value: object, key: str = "") -> Iterator[tuple[str, object]]:
    if isinstance(value, _Inert):
        # Objects may refer to each other.
        parts = value.parts
        value.parts = []
        found = _flatten(parts[0] if len(parts) == 1 else parts, key)
        yield from ((name, attribute) for name, attribute in found if isinstance(attribute, torch.Tensor))
    elif isinstance(value, Mapping | list | tuple):
        items = value.items() if isinstance(value, Mapping) else enumerate(cast("list[object]", value))
        for place, (name, item) in enumerate(cast("Iterable[tuple[object, object]]", items)):
            part = str(place if isinstance(name, _Inert) else name)
            yield from _flatten(item, f"{key}.{part}" if key else part)
    elif isinstance(value, torch.Tensor):
        tensor = cast("torch.Tensor", getattr(value, "_local_tensor", value)).detach()
        yield key, tensor.dequantize() if tensor.is_quantized else tensor.to_dense()
    elif isinstance(value, set | frozenset):
        yield key, repr(sorted(map(repr, cast("set[object]", value))))
    else:
        yield key, value if isinstance(value, int | float | str | None) else repr(value)


# --- tensors ---


def _mapped(path: Path) -> mmap.mmap:
    with path.open("rb") as file:
        return mmap.mmap(file.fileno(), 0, flags=mmap.MAP_PRIVATE, prot=mmap.PROT_READ)


def _safetensors(path: Path) -> Contents:
    data = _mapped(path)
    start = 8 + struct.unpack_from("<Q", data)[0]
    values: dict[str, object] = {}
    for key, entry in json.loads(data[8:start]).items():
        if key != "__metadata__":
            dtype = _DTYPES[entry["dtype"]]
            count = math.prod(entry["shape"])
            offset = entry["data_offsets"][0]
            flat = (
                torch.frombuffer(data, dtype=dtype, count=count, offset=start + offset)
                if count
                else torch.empty(0)
            )
            values[key] = flat.reshape(entry["shape"])
    return Contents(values)


class _Inert:
    """Stands in for every class and function that a checkpoint names and ``weights_only`` forbids. It only keeps its arguments."""

    parts: list[object]

    def __new__(cls, *arguments: object) -> _Inert:
        inert = super().__new__(cls)
        inert.parts = list(arguments)
        return inert

    def __setstate__(self, state: object) -> None:
        self.parts.append(state)


def _torch(path: Path) -> Contents:
    is_archive = zipfile.is_zipfile(path)
    forbidden = torch.serialization.get_unsafe_globals_in_checkpoint(path) if is_archive else []
    with torch.serialization.safe_globals([(_Inert, name) for name in forbidden]):
        loaded = torch.load(path, map_location="cpu", weights_only=True, mmap=is_archive)
    return Contents(dict(_flatten(loaded)), is_partial=bool(forbidden))


def _distributed(path: Path) -> Contents:
    """A file of torch.distributed.checkpoint is a series of ``torch.save`` archives."""
    data = _mapped(path)
    names = chunk_names(path)
    start = 0
    values: dict[str, object] = {}
    while start < len(data):
        end = start
        while end == start or (end < len(data) and data[end : end + 4] != _ZIP_START):
            if (found := data.find(_ZIP_END, max(start, end - _ZIP_END_BYTES + 1))) < 0:
                raise Unreadable("damaged or in another format")
            end = found + _ZIP_END_BYTES
        # Archives without storage hold pickled objects, such as a data loader's state.
        if data.find(b"/data/0", start, end) >= 0:
            loaded = _chunk(data[start:end])
            values |= _flatten(loaded, names.get(start, f"tensor {len(values)}"))
        start = end
    return Contents(values)


def _chunk(archive: bytes) -> object:
    """Load one archive. If FSDP gathers a weight in Float8, it is saved within a subclass of torchao's."""
    if b"torchao.float8" in archive:
        with contextlib.suppress(ImportError):
            importlib.import_module("torchao.float8")  # It declares its classes safe for weights_only.
    loaded = torch.load(io.BytesIO(archive), map_location="cpu", weights_only=True)
    is_float8_weight = type(loaded).__name__ == "WeightWithDynamicFloat8CastTensor"
    # A further leaf would be a scale that was computed from the weight.
    return leaves(loaded)[0] if is_float8_weight else loaded


def _numpy(path: Path) -> Contents:
    loaded: Any = np.load(path, mmap_mode="r", allow_pickle=False)
    arrays: Any = {"": loaded} if isinstance(loaded, np.ndarray) else loaded
    return Contents({key: torch.as_tensor(arrays[key]) for key in arrays})


# --- text ---


def _text(path: Path) -> str:
    if path.stat().st_size > _MOST_TEXT_BYTES:
        raise Unreadable("too large for a text file")
    return path.read_text(encoding="utf-8")


def _bounded(document: object, text_size: int) -> Iterator[tuple[str, object]]:
    """Flatten what was parsed from a text of that size. Raises OverLimit."""
    return with_bounded_keys(_flatten(document), _KEY_GROWTH * text_size + _BEYOND_TEXT.characters)


def _json(path: Path) -> Contents:
    text = _text(path)
    try:
        value: Any = json.loads(text)
    except ValueError:
        return _json_lines(path)
    history: Any = []
    if isinstance(value, dict):
        value = cast("dict[str, Any]", value)
        history = value.pop("log_history", [])
        if path.name == "torchft_plus.json":
            value.pop("files", None)  # The sizes of the files beside it.
    return Contents(dict(_bounded(value, len(text))), _curves(history))


def _yaml(path: Path) -> Contents:
    text = _text(path)
    # An output may be a long table, so the limits grow with it. Without aliases, it has about a value per character at most.
    limits = Limits(len(text) + _BEYOND_TEXT.values, len(text) + _BEYOND_TEXT.characters)
    return Contents(dict(_bounded(parse_yaml(text, limits), len(text))))


def _json_lines(path: Path) -> Contents:
    text = _text(path)
    rows = [json.loads(line) for line in text.splitlines() if line.strip()]
    for _ in _bounded(rows, len(text)):  # All rows share one limit.
        pass
    return _log(rows)


def _csv(path: Path) -> Contents:
    def parsed(text: str) -> object:
        try:
            return float(text)
        except (TypeError, ValueError):
            return text

    rows = csv.DictReader(io.StringIO(_text(path)), delimiter="\t" if path.suffix == ".tsv" else ",")
    # Each writer may have repeated the header.
    return _log(
        {key: parsed(text) for key, text in row.items()} for row in rows if list(row) != list(row.values())
    )


def _log(rows: Iterable[object]) -> Contents:
    """Rows with a step are curves. Others, such as predictions, are compared one by one."""
    flat = [dict(_flatten(row)) for row in rows]
    if any(key in row for row in flat for key in _STEP_KEYS) or not flat:
        return Contents(curves=_curves(flat), is_log=True)
    return Contents(dict(_flatten(flat)))


def _curves(rows: Iterable[Mapping[str, object]]) -> dict[str, list[tuple[float, float]]]:
    curves: dict[str, list[tuple[float, float]]] = {}
    for place, row in enumerate(rows):
        numbers = {key: float(value) for key, value in row.items() if isinstance(value, int | float)}
        step = next((numbers.pop(key) for key in _STEP_KEYS if key in numbers), place)
        for key, value in numbers.items():
            curves.setdefault(key, []).append((step, value))
    return curves


def _tensorboard(path: Path) -> Contents:
    try:
        messages: Any = importlib.import_module("tensorboard.compat.proto.event_pb2")
    except ImportError as error:
        raise Unreadable("tensorboard is not installed") from error
    contents = Contents(is_log=True)
    with path.open("rb") as file:
        # A record is its length, a checksum, the event and a checksum. A killed writer may leave part of one.
        while len(header := file.read(12)) == 12:
            if len(data := file.read((size := struct.unpack_from("<Q", header)[0]) + 4)) < size + 4:
                break
            event = messages.Event.FromString(data[:size])
            for value in event.summary.value:
                numbers = [value.simple_value] if value.HasField("simple_value") else value.tensor.float_val
                if len(numbers) == 1:
                    contents.curves.setdefault(value.tag, []).append((event.step, numbers[0]))
    return contents


_READERS: dict[str, Callable[[Path], Contents]] = {
    ".safetensors": _safetensors,
    **dict.fromkeys((".pt", ".pth", ".ckpt", ".bin", ".pkl"), _torch),
    ".distcp": _distributed,
    **dict.fromkeys((".npy", ".npz"), _numpy),
    ".json": _json,
    ".jsonl": _json_lines,
    **dict.fromkeys((".yaml", ".yml"), _yaml),
    **dict.fromkeys((".csv", ".tsv"), _csv),
}
