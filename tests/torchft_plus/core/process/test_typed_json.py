"""Stored JSON becomes dataclasses without loss, and an error names the field."""

import json
import math
from dataclasses import asdict, dataclass

import pytest

from torchft_plus.core.process.typed_json import validated


@dataclass(frozen=True)
class Part:
    sketch: tuple[float, ...]


@dataclass(frozen=True)
class Whole:
    paths: dict[str, str]
    parts: list[Part]
    seed: int = 0


def test_surrogates_big_integers_and_non_finite_numbers_survive() -> None:
    text = json.dumps(asdict(Whole({"a\udc80": "b\udcff"}, [Part((math.nan, -math.inf, 0.1))], 1 << 200)))
    whole = validated(Whole, json.loads(text) | {"added_later": 1})
    assert json.dumps(asdict(whole)) == text
    assert isinstance(whole.parts[0].sketch, tuple)


@pytest.mark.parametrize(
    ("value", "field"),
    [
        ([], "the whole value"),
        ({"parts": [], "seed": 1}, "paths"),
        ({"paths": {}, "parts": []}, "seed"),
        ({"paths": {}, "parts": [], "seed": math.inf}, "seed"),
        ({"paths": {}, "parts": [{"sketch": [1, None]}], "seed": 1}, "parts.0.sketch.1"),
    ],
)
def test_an_error_is_one_line_that_names_the_field(value: object, field: str) -> None:
    with pytest.raises(ValueError, match=rf"^{field}: .*\Z"):
        validated(Whole, value, required=["seed"])
