"""A layer whose gradient counts the samples of each step, so that the rounding of bf16 cannot hide a lost batch.

Its weight starts at zero, and has a row for each step and a column for each class of sample numbers. A value gets a gradient in
only one step, and does not affect the loss. So it stays proportional to its count, and can be compared by a relative tolerance.
"""

import torch

from differential.jobs import STEPS

COLUMNS = 127
"""More than a step has samples."""
_SCALE = 2**-7
"""Adam's update is proportional to a gradient that is far below its epsilon."""


def make_layer():
    layer = torch.nn.Linear(COLUMNS, STEPS, bias=False)
    torch.nn.init.zeros_(layer.weight)
    return layer


def term(layer, steps_done, samples, like):
    """Return a zero to add to the mean loss of ``samples``. ``like`` has the layer's device and dtype."""
    counts = torch.bincount(torch.tensor(samples) % COLUMNS, minlength=COLUMNS)
    total = layer(counts[None].to(like))[0, steps_done % STEPS].float()
    return (total - total.detach()) * _SCALE / len(samples)
