"""A gradient's sketch approximates the distance that the tolerance bounds."""

from __future__ import annotations

import math

import pytest
import torch

from torchft_plus.data.fingerprint import fingerprint


@pytest.mark.parametrize("error", [torch.ones(1_001), torch.eye(1_001)[7], torch.arange(1_001).cos()])
def test_the_distance_of_sketches_is_near_that_of_the_gradients(error: torch.Tensor) -> None:
    gradient, found = torch.linspace(-9, 9, 1_001), []
    for one in (gradient, gradient + error):
        torch.manual_seed(0)
        found.append(fingerprint(one.split(600), sketch=True))
    assert math.dist(found[0].sketch, found[1].sketch) == pytest.approx(float(error.norm()), rel=0.5)
    assert found[0].norm == pytest.approx(float(gradient.norm()))


@pytest.mark.parametrize("nothing", [torch.zeros(0), torch.zeros(40)])
def test_a_tensor_that_is_zero_in_one_group_and_tiny_in_another_moves_the_sketch_by_little(
    nothing: torch.Tensor,
) -> None:
    found = []
    for first in (nothing, torch.full((40,), 1e-9)):
        torch.manual_seed(0)
        found.append(fingerprint([first, torch.ones(500)], sketch=True))
    assert math.dist(found[0].sketch, found[1].sketch) < 1e-6
