"""Whatever fails, a job leaves what the stock job leaves."""

import pytest
from fake_cuda.build import Unavailable
from support.seeding import FIRST_SEED

from differential import cases
from differential.known import known_for, surprises
from differential.play import describe

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]

WITH_LOADERS = ("plain", "trainer", "accelerate", "lightning")


def parameters(table, *marks):
    return [
        pytest.param(case, id=name, marks=[pytest.mark.xdist_group(case.queue()), *marks])
        for name, case in table.items()
    ]


def compare(case, player, folder):
    try:
        failed = player.compare(case, folder)
    except Unavailable as error:
        pytest.skip(str(error))
    if found := surprises(case, failed):
        print(describe(folder))
        lines = [f"{name}: {text}" for name, text in found.items()]
        lines.append(" ".join(["To shrink this case: scripts/differential --shrink", *case.words()]))
        pytest.fail("\n".join(lines), pytrace=False)
    for defect in known_for(case):
        pytest.xfail(defect.name)


@pytest.mark.feature('`batch = "wait"`', *WITH_LOADERS)
@pytest.mark.feature("FSDP2", "titan", "trainer", "accelerate", "lightning")
@pytest.mark.feature("DeepSpeed ZeRO 0 to 3", "trainer", "accelerate")
@pytest.mark.feature("Fabric", "lightning")
@pytest.mark.variants(long=8)
@pytest.mark.parametrize("case", parameters(cases.IN_CI) + parameters(cases.IN_LONG, pytest.mark.long))
def test_a_job_leaves_what_the_stock_job_leaves(case, player, tmp_path):
    compare(case, player, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("case", parameters(cases.seeded(FIRST_SEED)))
def test_a_drawn_job_leaves_what_the_stock_job_leaves(case, player, tmp_path):
    compare(case, player, tmp_path)
