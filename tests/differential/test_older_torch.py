"""A few cases of the differential test that need only torch. The long tier also runs them on the older versions."""

import pytest

from differential.play import Player, describe
from differential.traits import parse

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.xdist_group("plain")]

CASES = {
    "one_rank": "front_end=plain fault=kill workers=1 buffers=True",
    "ddp": "front_end=plain fault=kill ranks=2 data=stream",
    "fsdp2": "front_end=plain fault=kill ranks=2 parallel=fsdp2 accumulate=2",
    "diloco": "front_end=diloco fault=total_loss",
}


@pytest.fixture(scope="module")
def player(shared):
    return Player(shared)


@pytest.mark.parametrize("name", CASES)
def test_a_plain_loop_survives_a_kill(name, player, tmp_path):
    assert not player.compare(parse(CASES[name].split()), tmp_path), describe(tmp_path)
