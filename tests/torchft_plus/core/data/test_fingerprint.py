"""A gradient's sketch approximates the distance that the tolerance bounds."""

from __future__ import annotations

import math

import pytest
import torch

from torchft_plus.core.data.checks.fingerprint import fingerprint, gradient_result


@pytest.mark.parametrize("error", [torch.ones(1_001), torch.eye(1_001)[7], torch.arange(1_001).cos()])
def test_the_distance_of_sketches_is_near_that_of_the_gradients(error: torch.Tensor) -> None:
    gradient, found = torch.linspace(-9, 9, 1_001), []
    for one in (gradient, gradient + error):
        torch.manual_seed(0)
        found.append(fingerprint(one.split(600)))
    assert math.dist(found[0].sketch, found[1].sketch) == pytest.approx(float(error.norm()), rel=0.5)
    assert found[0].norm == pytest.approx(float(gradient.norm()))


@pytest.mark.parametrize("nothing", [torch.zeros(0), torch.zeros(40)])
def test_a_tensor_that_is_zero_in_one_group_and_tiny_in_another_moves_the_sketch_by_little(
    nothing: torch.Tensor,
) -> None:
    found = []
    for first in (nothing, torch.full((40,), 1e-9)):
        torch.manual_seed(0)
        found.append(fingerprint([first, torch.ones(500)]))
    assert math.dist(found[0].sketch, found[1].sketch) < 1e-6


@pytest.mark.parametrize("batches", [1, 16])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, None])
def test_float32_gradients_show_whether_they_were_computed_in_16_bits(
    dtype: torch.dtype | None, batches: int
) -> None:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(8, 40), torch.nn.ReLU(), torch.nn.Linear(40, 8))
    for batch in torch.randn(batches, 4, 8):
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            loss = model(batch).float().square().mean()
        loss.backward()
    gradients = [
        torch.zeros(0),
        torch.zeros(9, 9),
        torch.ones(9, 9),
        *(one.grad for one in model.parameters()),
    ]
    assert fingerprint(gradients).low_precision == (dtype is not None)
    assert gradient_result(gradients, 0.3, (), 0).low_precision == (dtype is not None)
