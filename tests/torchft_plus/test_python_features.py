"""The searches of a script's code and objects find the same on every version of Python, also with its newest features."""

import builtins
import dis
import random
import sys
from types import SimpleNamespace

import pytest
import torch

from torchft_plus.core.data.copies.loader_parts import find, parts_near, summary
from torchft_plus.core.data.copies.shallow_snapshot import ChangeKind, ShallowSnapshot
from torchft_plus.core.data.sources.held import held
from torchft_plus.core.data.streams import hugging_face
from torchft_plus.integrations.common import one_turn_code, public_sizes
from torchft_plus.scripting.loaders.randomness.private_generators import private_generators_of
from torchft_plus.scripting.watch import marks
from torchft_plus.scripting.watch.skipped_collectives import guarded_gather

LAZY = "lazy " if sys.version_info >= (3, 15) else ""
MAPPING = getattr(builtins, "frozendict", dict)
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


def read_of_rank(body):
    """Return the code of a function with this body, and the offset at which it reads ``job.rank``."""
    script = {}
    exec(f"def step(job):\n {body}", script)
    code = script["step"].__code__
    reads = (one for one in dis.get_instructions(code) if (one.opname, one.argval) == ("LOAD_ATTR", "rank"))
    return code, next(reads).offset


@pytest.mark.parametrize("constant", ["-1", "0", "1", "1000", "True", "False", "None", "''"])
def test_a_comparison_with_any_constant_is_no_computation(constant):
    assert public_sizes._is_only_tested(*read_of_rank(f"return job.rank == {constant}"))
    assert not public_sizes._is_only_tested(*read_of_rank(f"return job.rank * {constant}"))


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("return job.rank in (-1, 0)", True),
        ("return job.rank == False", True),
        ("return job.rank == -1", False),
        ("rank = job.rank\n return rank == 0", True),
        ("rank = job.rank; return rank == 0", True),
        ("rank = job.rank; return rank + 1", False),
        ("rank = job.rank; job.log()\n return rank == 0", True),
        ("size, rank = job.size, job.rank\n return rank == 0", True),
        ("size, rank = job.size, job.rank\n return size == 0, rank + 1", False),
    ],
)
def test_a_test_for_rank_zero_is_recognized(body, expected):
    assert public_sizes._is_compared_with_zero(*read_of_rank(body)) is expected


def test_the_summary_of_a_frozendict_shows_its_values():
    assert summary(MAPPING(rank=0)) == summary(MAPPING(rank=0))
    assert summary(MAPPING(rank=0)) != summary(MAPPING(rank=1))
    assert summary(MAPPING()) is None


def test_a_change_behind_a_frozendict_is_noticed():
    source = SimpleNamespace(length=1)
    loader = SimpleNamespace(sources=MAPPING(text=source))
    snapshot = ShallowSnapshot(parts_near(loader, ()))
    assert find(loader, ("sources", "text")) is source
    source.length = 2
    assert snapshot.differences() == [(ChangeKind.ASSIGNMENT, ("sources", "text", "length"), 2)]


def test_the_other_searches_look_into_a_frozendict():
    generator = random.Random(0)
    parts = MAPPING(noise=generator)
    assert private_generators_of(dataset=parts) == [generator]
    assert hugging_face._find(parts, random.Random) == [generator]
    assert list(marks._items(parts)) == [("noise", generator)]


def test_a_held_frozendict_keeps_its_values_when_the_loader_reuses_their_memory():
    batch = MAPPING(tokens=torch.zeros(1))
    kept = held(batch)
    batch["tokens"].add_(1)
    assert type(kept) is MAPPING
    assert kept["tokens"].item() == 0
