"""When a returning group takes over a donor's global random generator."""

from __future__ import annotations

import pytest
import torch

from torchft_plus.core.manager.training.generators import GlobalGenerators


def draw() -> None:
    torch.rand(1)


@pytest.mark.parametrize(
    ("update", "joiner_seed", "joiner_step", "carried"),
    [
        pytest.param(draw, 0, 1, True, id="the update draws"),
        pytest.param(lambda: None, 0, 1, False, id="only the forward draws"),
        pytest.param(lambda: torch.manual_seed(7), 7, 1, False, id="the update seeds"),
        pytest.param(draw, 1, 1, False, id="another seed"),
        pytest.param(draw, 0, 2, False, id="replayed"),
    ],
)
def test_a_generator_is_carried_only_if_the_update_needs_it(
    update, joiner_seed, joiner_step, carried
) -> None:
    donor, joiner = GlobalGenerators(), GlobalGenerators()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        draw()
        donor.update_begins()
        update()
        donor.optimizer_stepped()
        draw()
        donor.step_begins(1)
        donors_next = torch.rand(4)
        own_next = torch.rand(4, generator=torch.Generator().manual_seed(joiner_seed))
        torch.manual_seed(joiner_seed)
        joiner.set_values(donor.get_values())
        joiner.caught_up(joiner_step)
        joiner.step_begins(joiner_step)
        assert torch.equal(torch.rand(4), donors_next if carried else own_next)
    assert bool(joiner.get_values()) == carried
