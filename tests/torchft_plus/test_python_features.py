"""The searches of a script's code and objects find the same on every version of Python, also with its newest features."""

import sys

import pytest

from torchft_plus.scripting.integrations.common import one_turn_code
from torchft_plus.scripting.watch.skipped_collectives import guarded_gather

LAZY = "lazy " if sys.version_info >= (3, 15) else ""
HELPERS = """
def clip(trainer):
    trainer.weight.grad.clamp_(-1, 1)

def features(model):
    if model.world_size > 1:
        model.all_gather()
"""


@pytest.fixture
def model_that_calls(tmp_path, monkeypatch):
    """Return a function that makes a model whose step calls a helper, which is imported lazily if Python can do that."""
    helpers = tmp_path / "step_helpers.py"
    helpers.write_text(HELPERS)
    monkeypatch.syspath_prepend(tmp_path)

    def make(name, imports=""):
        script = {"__name__": "script"}
        exec(imports or f"{LAZY}from step_helpers import {name}", script)
        exec(f"class Model:\n def training_step(self): {name}(self)", script)
        return script["Model"]()

    yield make
    sys.modules.pop("step_helpers", None)


def test_a_lazily_imported_use_of_the_gradients_is_found(model_that_calls):
    assert "uses the gradients" in one_turn_code.in_trainer(model_that_calls("clip"))


def test_a_lazily_imported_gather_is_found(model_that_calls):
    assert guarded_gather([model_that_calls("features")], False).co_name == "features"


@pytest.mark.parametrize("module", ["step_helpers", "not_installed", "raising_helpers"])
def test_an_import_that_fails_is_left_to_the_script(model_that_calls, tmp_path, module):
    (tmp_path / "raising_helpers.py").write_text("raise RuntimeError")
    imports = f"lazy from {module} import optional" if LAZY else "optional = None"
    assert one_turn_code.in_trainer(model_that_calls("optional", imports)) == ""
