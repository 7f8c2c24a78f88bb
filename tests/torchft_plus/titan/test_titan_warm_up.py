"""Which returning groups of torchtitan 0.2 and 0.3 take a step before their Manager exists."""

from types import SimpleNamespace

import pytest
import torch

from torchft_plus.titan.stock.mixin import FaultTolerantMixin
from torchft_plus.titan.training import session

pytestmark = pytest.mark.titan


@pytest.mark.parametrize(("module", "warms_up"), [("torchtitan.trainer", True), ("my_package", False)])
def test_a_users_trainer_runs_no_step_before_it_has_a_manager(monkeypatch, module, warms_up):
    monkeypatch.setattr(session, "by_leader", lambda decide, device: True)  # Peers hold the state.
    monkeypatch.setattr(session, "dist", SimpleNamespace(get_rank=lambda: 0, get_world_size=lambda: 1))
    base = type("Trainer", (), {"__module__": module, "init_distributed": lambda self: SimpleNamespace(pp=1)})
    trainer = object.__new__(type("Trainer", (FaultTolerantMixin, base), {"__module__": "torchft_plus"}))
    trainer.ft_session = session.Session(SimpleNamespace(replica_index=0, group_size=2))
    trainer.device, trainer._trains, trainer._compiles = torch.device("cpu"), True, True
    trainer.init_distributed()
    assert trainer.ft_session.relies_on_peers
    assert trainer.ft_session._warms_up is warms_up
