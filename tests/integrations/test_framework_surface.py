"""Today's integrations offer the names and signatures of the releases since 0.7.0."""

import json
from importlib.metadata import version

import pytest
from compat.public_surface import python_breaks, python_names
from support.releases import ROOT, stored_since

from torchft_plus.integrations import accelerate, lightning

HAS_GRPO = not version("trl").startswith("0.")
"""The oldest TRL cannot import its own GRPOTrainer with transformers 5."""
ACCELERATOR = "torchft_plus.integrations.accelerate:Accelerator"
STRATEGY = "torchft_plus.integrations.lightning:FaultTolerantStrategy"


def released(release):
    names = json.loads((ROOT / f"tests/compat/snapshots/frameworks/{release}.json").read_text())
    return {path: form for path, form in names.items() if HAS_GRPO or ".rl.trl:" not in path}


@pytest.mark.parametrize("release", stored_since("0.7.0"))
def test_no_public_name_of_a_release_is_missing(release):
    assert list(python_breaks(released(release))) == []


def test_planted_breaks_are_found(monkeypatch):
    monkeypatch.setattr(accelerate.Accelerator, "save", lambda self, obj, *args, **kwargs: None)
    monkeypatch.delattr(accelerate.Accelerator, "completed_steps")
    monkeypatch.setattr(lightning.FaultTolerantStrategy, "__init__", without_manager)
    monkeypatch.setattr(without_manager, "__module__", lightning.__name__)
    assert sorted(python_breaks(released("0.7.0"))) == [
        f"{ACCELERATOR}.completed_steps is gone",
        f"{ACCELERATOR}.save: obj is now required",
        f"{STRATEGY}: manager is no longer argument 1",
    ]


def without_manager(self, **kwargs):
    pass


def test_members_of_the_framework_are_not_recorded():
    names = python_names([ACCELERATOR])
    assert f"{ACCELERATOR}.save_state" in names
    assert hasattr(accelerate.Accelerator, "autocast")
    assert f"{ACCELERATOR}.autocast" not in names
