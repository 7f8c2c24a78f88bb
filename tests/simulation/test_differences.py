"""Rules M11 and M34 under faults: no step lacks a micro-batch for its gradient, and none with a halt is committed."""

import pytest
from scripted import Scripted
from simulator.seeds import settings_of
from simulator.simulation import Simulation

from lighthouse.common import exit_status
from torchft_plus.pb import peer_pb2 as pb


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(
    ("changes", "situation"),
    [
        ({"halt_chance": 0.03}, "a group halts"),
        ({"nan_chance": 0.1, "on_nonfinite": pb.Nonfinite.HALT}, "a group halts"),
        (
            {"nan_chance": 0.1, "on_nonfinite": pb.Nonfinite.SHOW},
            "a script gets an average that is not finite",
        ),
    ],
)
def test_differences_while_other_faults_happen(changes: dict[str, float], situation: str) -> None:
    settings = settings_of(1, "shards").but(
        batch=pb.BatchPolicy(shards=4, top_up=True, proves=True), **changes
    )
    simulation = Simulation(settings)
    simulation.run()
    assert simulation.world.hits[situation]


@pytest.mark.parametrize("waits", [False, True])
def test_the_others_continue_without_a_group_that_stays_out_unless_they_wait_for_it(waits: bool) -> None:
    batch = pb.BatchPolicy(shards=2, wait=waits, top_up=not waits)
    run = Scripted(batch=batch, flat_loop=waits, compute_ms=(350, 350))
    run.world.calm = True

    def find_difference() -> None:
        run.launcher.restarts_groups = False
        run.trainer(1).halt = pb.Halt(code="state_not_restored", reason="a lost value", keeps_out=True)

    run.once(1, "commit", lambda: run.group(1).end("killed"), step=3)
    run.once(1, "catching_up", find_difference)
    run.play(8_000)
    last_step = run.cluster.quorums.lineage.last_step
    assert len(run.events("gave_up")) == 2 * waits
    if waits:
        assert run.cluster.checkpoints["shared"][0].step == last_step == 3
    else:
        assert last_step > 8 and run.events("fatal", 1)[0].fields["status"] == exit_status.NOT_REPRODUCIBLE
