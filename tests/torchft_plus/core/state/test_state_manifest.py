"""An incoming manifest is either fully understood or refused with a clear error."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load

from lighthouse.common.messages import Head
from torchft_plus.core.state.model.manifest import (
    MAX_TENSORS,
    TORN,
    Manifest,
    TensorSpec,
    head_name,
    parse_head,
    safetensors_header,
    trailer,
)
from torchft_plus.core.state.model.manifest_parser import parse_manifest
from torchft_plus.core.state.model.values import MAX_JSON_BYTES
from torchft_plus.state import StateError, StateRegistry

HEAD = Head(12, 5 << 32)


def _manifest() -> Manifest:
    registry = StateRegistry()
    tensors = {"b": torch.zeros(3, 4), "a": torch.zeros((), dtype=torch.bfloat16), "c": torch.zeros(0, 7)}
    registry.register_tensors("x", lambda: tensors)
    registry.register_values("v", lambda: {"lr": 0.1}, lambda _: None)
    snapshot = registry.snapshot()
    specs = snapshot.specs()
    header = safetensors_header(HEAD, specs)
    return Manifest(HEAD, registry.signature(), specs, len(header), snapshot.values, snapshot.trees)


GOOD = json.loads(_manifest().to_bytes())


def test_a_manifest_round_trips() -> None:
    assert parse_manifest(_manifest().to_bytes(), HEAD) == _manifest()


def test_header_is_read_by_safetensors() -> None:
    manifest = _manifest()
    tensors = load(safetensors_header(HEAD, manifest.tensors) + bytes(manifest.size_bytes))
    assert {name: (t.dtype, tuple(t.shape)) for name, t in tensors.items()} == {
        "x/a": (torch.bfloat16, ()),
        "x/b": (torch.float32, (3, 4)),
        "x/c": (torch.float32, (0, 7)),
    }


def _changed(path: list[Any], value: Any) -> bytes:
    document = json.loads(json.dumps(GOOD))
    place = document
    for key in path[:-1]:
        place = place[key]
    place[path[-1]] = value
    return json.dumps(document).encode()


@pytest.mark.parametrize(
    ("path", "value", "sentence"),
    [
        (["format"], 1, "format 1"),
        (["head", "step"], 13, "version 13-21474836480, but 12-21474836480 was requested"),
        (["head", "quorum_id"], 1, "was requested"),
        (["head", "digest"], "ab", "was requested"),
        (["head"], None, "head: "),
        (["values"], [], "values: "),
        (["signature", "torch"], 1, "signature"),
        (["header_bytes"], -1, "header_bytes"),
        (["piece_bytes"], 1, "pieces of 1 bytes"),
        (["tensors", 2, "offset"], 0, "overlaps"),
        (["tensors", 2, "offset"], 8, "leaves a gap"),
        (["tensors", 2, "name"], "x/a", "twice"),
        (["tensors", 2, "name"], "x" * 2000, "more than 1024 characters"),
        (["tensors", 2, "dtype"], "float16", "takes 24"),
        (["tensors", 2, "dtype"], "object", "not one of the dtypes"),
        (["tensors", 2, "size_bytes"], 1 << 60, "takes 48"),
        (["tensors", 2, "shape"], [3, -4], "tensors.2.shape.1: .* greater than or equal to 0"),
        (["tensors", 2, "shape"], [1 << 60], "tensors.2.shape.0: .* less than"),
        (["tensors", 2, "shape"], [1] * 100, "tensors.2.shape: .* at most 64"),
        (["tensors", 2, "shape"], "3", "tensors.2.shape: "),
        (["tensors", 2], None, "tensors.2: "),
        (["tensors", 2], {"name": "x/c"}, "tensors.2.dtype: .* required"),
        (["tensors", 2, "offset"], False, "tensors.2.offset: "),
        (["tensors", 2, "strides"], [1], "1 strides for 2 dimensions"),
        (["tensors", 2, "view_of"], ["x/a", -1], "tensors.2.view_of.1: "),
        (["checksums"], [""] * 4, "more checksums than tensors"),
    ],
)
def test_each_invalid_field_gets_its_own_error(path: list[Any], value: Any, sentence: str) -> None:
    with pytest.raises(StateError, match=sentence):
        parse_manifest(_changed(path, value), HEAD)


def test_a_huge_but_consistent_tensor_is_refused() -> None:
    sizes = [1 << 50, 1 << 50]
    data = _changed(
        ["tensors"],
        [
            {
                "name": "x/a",
                "dtype": "int8",
                "shape": sizes,
                "device": "cpu",
                "offset": 0,
                "size_bytes": 1 << 100,
            }
        ],
    )
    with pytest.raises(StateError, match="more than"):
        parse_manifest(data, HEAD)


VALUES = st.none() | st.integers() | st.text(max_size=5) | st.lists(st.integers(), max_size=3) | st.just({})


@settings(max_examples=100)
@given(st.data())
def test_fuzzed_fields_give_a_valid_manifest_or_a_state_error(data: st.DataObject) -> None:
    document = json.loads(json.dumps(GOOD))
    for _ in range(data.draw(st.integers(1, 3))):
        place: Any = data.draw(st.sampled_from([document, document["head"], *document["tensors"]]))
        if isinstance(place, dict) and place:
            place[data.draw(st.sampled_from(sorted(place)))] = data.draw(VALUES)
            if not isinstance(document.get("tensors"), list) or not isinstance(document.get("head"), dict):
                break
    try:
        manifest = parse_manifest(json.dumps(document).encode(), HEAD)
    except StateError as error:
        assert str(error)
    else:
        assert manifest.head == HEAD
        ends = [0, *(spec.end for spec in manifest.tensors)]
        assert [spec.offset for spec in manifest.tensors] == ends[:-1]


@given(st.binary(max_size=200), st.integers(0, 2000))
def test_truncated_or_foreign_bytes_raise_a_state_error(noise: bytes, cut: int) -> None:
    text = _manifest().to_bytes()
    for data in (noise, text[: min(cut, len(text) - 1)], text[:cut] + noise + b"\xff" + text[cut:]):
        with pytest.raises(StateError):
            parse_manifest(data, HEAD)


@given(st.integers(0, 2**63), st.integers(0, 2**63), st.sampled_from(["", "0af3", "f" * 32]))
def test_head_names_round_trip(step: int, quorum_id: int, digest: str) -> None:
    head = Head(step, quorum_id, digest)
    assert parse_head(head_name(head)) == head


@pytest.mark.parametrize(
    "text", ["", "1", "1-2-3-4", "a-1", "1-", "-1-2", "1-2-", "1 -2", "9" * 30 + "-1", "1-٣"]
)
def test_invalid_head_names_parse_to_none(text: str) -> None:
    assert parse_head(text) is None


def test_a_manifest_of_as_many_tensors_as_allowed_can_be_read() -> None:
    name = "layers.123.feed_forward.w1.weight/exp_avg_sq"
    specs = tuple(
        TensorSpec(f"optimizer/{name}/{i}", "float32", (64, 128), "cuda", i << 15, 1 << 15)
        for i in range(100)
    )
    size_bytes = len(Manifest(HEAD, {}, specs, 8, {}, {}).to_bytes())
    assert size_bytes / len(specs) * MAX_TENSORS <= MAX_JSON_BYTES


def _entry(**changes: Any) -> dict[str, Any]:
    return {
        "name": "x",
        "dtype": "int8",
        "shape": [1],
        "device": "cpu",
        "offset": 0,
        "size_bytes": 1,
    } | changes


def _with(**changes: Any) -> bytes:
    return _changed(["tensors"], [_entry(**changes)])


@pytest.mark.parametrize(
    ("make", "bound", "sentence"),
    [
        (lambda n: _changed(["header_bytes"], n), 1 << 30, "header_bytes"),
        (lambda n: _changed(["header_bytes"], -n), -1, "header_bytes"),
        (lambda n: _changed(["state_digest"], "f" * n), 64, "state_digest"),
        (lambda n: _changed(["moves"], {"a": "", "b": "x" * n}), 80, "moves.b: "),
        (lambda n: _with(name="x" * n), 1024, "more than 1024 characters"),
        (lambda n: _with(shape=[1] * n), 64, "tensors.0.shape: "),
        (lambda n: _with(shape=[n], size_bytes=n), 1 << 50, "tensors.0.shape.0: "),
    ],
)
def test_each_bound_is_accepted_and_one_more_is_refused(make: Any, bound: int, sentence: str) -> None:
    parse_manifest(make(bound), HEAD)
    with pytest.raises(StateError, match=sentence):
        parse_manifest(make(bound + 1), HEAD)


def test_too_many_tensors_are_refused_before_any_is_parsed() -> None:
    for count, sentence in ((250_000, "tensors.0: "), (250_001, "above the limit")):
        with pytest.raises(StateError, match=sentence):
            parse_manifest(_changed(["tensors"], [0] * count), HEAD)


def test_wrong_types_in_optional_parts_are_refused() -> None:
    for data, sentence in (
        (_changed(["moves"], {"a": []}), "moves.a: "),
        (_with(shape=[1.0]), "tensors.0.shape.0: "),
        (_with(global_shape={}, placements=["R"]), "tensors.0.global_shape: "),
        (_with(global_shape=[2], placements="R"), "tensors.0.placements: "),
        (_with(global_shape=[2], placements=["R", 1]), "tensors.0.placements.1: "),
    ):
        with pytest.raises(StateError, match=sentence):
            parse_manifest(data, HEAD)


def test_an_incomplete_sharding_is_ignored_and_a_long_device_name_is_truncated() -> None:
    for half in ({"global_shape": [2]}, {"placements": ["R"]}):
        (spec,) = parse_manifest(_with(device="d" * 99, **half), HEAD).tensors
        assert spec == TensorSpec("x", "int8", (1,), "d" * 16, 0, 1)


def test_a_name_with_a_surrogate_is_kept() -> None:
    assert parse_manifest(_with(name="x\udc80"), HEAD).tensors[0].name == "x\udc80"


def test_an_unshared_shard_round_trips() -> None:
    spec = TensorSpec("x", "int8", (1,), "cpu", 0, 1, (2,), ("S(0)",), shared=False)
    manifest = Manifest(HEAD, {}, (spec,), 8, {}, {}, "ab", {"x": "in the loop"})
    parsed = parse_manifest(manifest.to_bytes(), HEAD)
    assert (parsed, parsed.moves, parsed.size_bytes) == (manifest, manifest.moves, 1)
    assert parsed == replace(manifest, moves={}), "a donor that has not seen a move yet has the same version"
    assert replace(manifest, tensors=()).size_bytes == 0


def test_a_manifest_that_is_not_valid_json_is_not_written() -> None:
    with pytest.raises(ValueError, match="JSON"):
        replace(_manifest(), values={"v": float("nan")}).to_bytes()


def test_the_wire_constants_are_fixed_for_this_format() -> None:
    assert (GOOD["format"], GOOD["piece_bytes"], GOOD["state_digest"]) == (5, 4 << 20, "")
    assert bytes(16) == TORN and trailer(b"c" * 16) == b"c" * 16 + bytes(48)


@pytest.mark.parametrize("name", ["x", "xy", "xyz", 'a"\\\né😀'])
def test_the_header_is_aligned_and_writes_dtypes_unknown_to_safetensors_as_bytes(name: str) -> None:
    header = safetensors_header(HEAD, [TensorSpec(name, "complex128", (2,), "cpu", 0, 32)])
    assert len(header) % 8 == 0
    assert json.loads(header[8:]) == {
        "__metadata__": {"format": "pt", "head": "12-21474836480"},
        name: {"dtype": "U8", "shape": [32], "data_offsets": [0, 32]},
    }
