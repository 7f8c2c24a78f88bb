"""Each framework's front end refuses a release in which a name that it needs has changed."""

import importlib
import inspect
import re

import accelerate
import lightning
import pytest
import transformers
from support import internals_installed, internals_page

from torchft_plus import SettingsError
from torchft_plus.core.internals.check import Feature, is_needed, require
from torchft_plus.core.internals.table import TABLE
from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

STARTS = {
    Feature.TRAINER: Trainer,
    Feature.ACCELERATE: Accelerator,
    Feature.LIGHTNING: lambda: lightning.Trainer(accelerator="cpu", strategy=FaultTolerantStrategy()),
    Feature.FABRIC: lambda: lightning.Fabric(accelerator="cpu", strategy=FaultTolerantStrategy()),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "package",
    ["transformers", "accelerate", "deepspeed", "lightning", "trl", "torchrl", "openrlhf", "datasets"],
)
def test_the_installed_version_has_every_name_and_each_rename_is_noticed(package):
    assert internals_installed.installed_names([package])
    assert list(internals_installed.problems([package])) == []


@pytest.mark.slow
@pytest.mark.parametrize("feature", STARTS, ids=lambda feature: feature.name.lower())
def test_the_front_end_refuses_each_renamed_name_when_it_is_created(feature):
    require.cache_clear()
    listed = [one for entry in TABLE if feature in entry.checked_by for one in entry.names if is_needed(one)]
    for one in listed:
        for name in () if one.owner.startswith("torch") else internals_page.listed(one):
            with (
                internals_installed.renamed(one.owner, name),
                pytest.raises(SettingsError, match=rf"\d differs .*\.{name} is .* install \w+>="),
            ):
                STARTS[feature]()


def test_the_standalone_lightning_is_checked_by_its_own_names():
    importlib.import_module("pytorch_lightning")
    require.cache_clear()
    with internals_installed.renamed("pytorch_lightning.loops.fit_loop:_FitLoop", "_data_source"):
        assert require(Feature.LIGHTNING)
        with pytest.raises(SettingsError, match=r"_data_source is missing.* pytorch_lightning>="):
            require(Feature.LIGHTNING, "pytorch_lightning")
    assert all(require(feature, "pytorch_lightning") for feature in (Feature.LIGHTNING, Feature.FABRIC))


@pytest.mark.parametrize(
    ("ours", "stock"), [(Trainer, transformers.Trainer), (Accelerator, accelerate.Accelerator)]
)
def test_everything_that_we_override_is_listed(ours, stock):
    """The scanner cannot know the members of a base class."""
    owner = f"{stock.__module__}:{stock.__name__}"
    listed = {
        name
        for entry in TABLE
        for one in entry.names
        if one.owner == owner
        for name in internals_page.listed(one)
    }
    kinds = [kind for kind in ours.__mro__ if kind.__module__.startswith("torchft_plus.")]
    methods = {
        name for kind in kinds for name in vars(kind) if name in vars(stock) and not name.startswith("__")
    }
    private = [
        set(re.findall(r"self\.(_[a-z]\w*)", "".join(map(inspect.getsource, side))))
        for side in (kinds, [stock])
    ]
    assert (methods | set.intersection(*private)) - listed == set()
