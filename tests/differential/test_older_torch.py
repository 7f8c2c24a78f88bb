"""A kill that needs only torch. The long tier runs it on the oldest version."""

import pytest

from differential.play import describe
from differential.traits import parse

pytestmark = [pytest.mark.e2e, pytest.mark.long, pytest.mark.timeout(1800), pytest.mark.xdist_group("plain")]

CASES = {"fsdp2": "front_end=plain fault=kill ranks=2 parallel=fsdp2 accumulate=2"}


@pytest.mark.feature("FSDP2", "plain")
@pytest.mark.parametrize("name", CASES)
def test_a_plain_loop_survives_a_kill(name, player, tmp_path):
    assert not player.compare(parse(CASES[name].split()), tmp_path), describe(tmp_path)
