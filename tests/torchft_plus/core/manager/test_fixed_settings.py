"""The settings that an update must keep."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import Optimizer, lr_scheduler

from torchft_plus.core.manager.settings import Settings, SettingsError
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.process import version
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.pb import peer_pb2 as pb


@pytest.fixture(autouse=True)
def _watched(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    monkeypatch.setenv(version.FOLDER_VARIABLE, str(tmp_path))
    for kind in (Optimizer, *vars(lr_scheduler).values()):
        if isinstance(kind, type) and "load_state_dict" in vars(kind):
            monkeypatch.setattr(kind, "load_state_dict", kind.load_state_dict)
    fixed_settings.watch_loads()
    yield
    fixed_settings.watch_loads.cache_clear()


def build(lr: float = 0.1, decay: float = 0.2, period: int = 10) -> tuple[Optimizer, Any]:
    weight, bias = torch.nn.Linear(2, 2).parameters()
    optimizer = torch.optim.AdamW([{"params": [weight], "weight_decay": decay}, {"params": [bias]}], lr=lr)
    return optimizer, lr_scheduler.CosineAnnealingLR(optimizer, period)


def start(number: int, resumes: bool = False, layout: str = "", shards: int = 3, **options: Any) -> None:
    optimizer, scheduler = build(**options)
    if resumes:
        saved, schedule = build()
        for group in saved.param_groups:
            group["params"][0].grad = torch.ones_like(group["params"][0])
        saved.step()
        schedule.step()
        optimizer.load_state_dict(saved.state_dict())
        scheduler.load_state_dict(schedule.state_dict())
    state = StateRegistry()
    state.register_optimizer("optimizer", optimizer)
    environment = {"TORCHFT_LIGHTHOUSE": "127.0.0.1:1", version.VARIABLE: str(number)}
    settings = Settings.resolve(min_replica_size=1, environment=environment)
    fixed_settings.check(settings, state, pb.RankReady(layout_digest=layout, batch={"shards": shards}))


@pytest.mark.each_row_once
@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"lr": 0.3}, "lr of the optimizer (0.1 to 0.3), because"),
        ({"decay": 0.5}, "weight_decay by parameter group of the optimizer (0.2, default to 0.5, default)"),
        ({"period": 20}, "T_max of CosineAnnealingLR (10 to 20)"),
        ({"shards": 4, "layout": "other"}, "the batch's shards (3 to 4), because"),
        ({"layout": "other"}, "the model's parameters"),
    ],
)
def test_a_change_is_refused_by_name_even_if_a_checkpoint_hides_it(
    change: dict[str, Any], named: str, resumes: bool
) -> None:
    start(1, not resumes)
    start(2, resumes)
    with pytest.raises(SettingsError) as refusal:
        start(2, resumes, **change)
    assert f"an update cannot change {named}" in str(refusal.value)


def test_another_torch_or_protocol_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    start(1)
    monkeypatch.setattr(torch, "__version__", "9.0.0")
    monkeypatch.setattr(fixed_settings, "PROTOCOL", 99)
    with pytest.raises(SettingsError, match=r"protocol \(\d+ to 99\), torch \(.* to 9.0.0\)"):
        start(2)


def test_a_new_version_does_not_join_without_the_record_of_the_first() -> None:
    with pytest.raises(SettingsError, match="cannot be read"):
        start(2)
