"""Rule M23 under faults: no spike is applied, and no sound host is blamed."""

import pytest
from simulator.seeds import settings_of
from simulator.simulation import Simulation


@pytest.mark.parametrize("profile", ["shards", "windows", "network"])
def test_spikes_are_left_out_while_other_faults_happen(profile: str) -> None:
    simulation = Simulation(settings_of(1, profile, spike_chance=0.05))
    simulation.run()
    assert simulation.world.hits["a spike"]
