"""The check at the start notices a renamed name, and accepts whatever a user or a tool has wrapped."""

import functools
import importlib
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from support.internals_installed import renamed

from torchft_plus import Manager, SettingsError
from torchft_plus.core.internals import check, versions
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.internals.entry import Names
from torchft_plus.titan.versions import TORCH_RANGES

LIBRARY = """
class Loop:
    _declared: int

    def run(self):
        self._total = 0
        self.__count = 0
        return [self._hook() for _ in range(2)]

    def _hook(self): ...

    def save(self, step): ...
"""
NAMES = Names("library.part.loop:Loop", has="save(step)", uses="_total _declared _Loop__count", calls="_hook")


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that writes a package with one module, and imports only the package."""

    def write(module, text):
        top = module.partition(".")[0]
        path = tmp_path / f"{module.replace('.', '/')}.py"
        path.parent.mkdir(parents=True)
        path.write_text(text)
        (tmp_path / top / "__init__.py").touch()
        monkeypatch.syspath_prepend(tmp_path)
        importlib.import_module(top)

    yield write
    for name in [name for name in sys.modules if name.partition(".")[0] in ("library", "swift")]:
        del sys.modules[name]


@pytest.fixture(autouse=True)
def _new_process():
    require.cache_clear()
    yield
    require.cache_clear()
    versions.installed.cache_clear()


@pytest.mark.parametrize("is_imported", [False, True])
@pytest.mark.parametrize("name", ["nothing", "Loop", "save", "_total", "_declared", "__count", "_hook"])
def test_a_renamed_name_is_reported(install, name, is_imported):
    install("library.part.loop", LIBRARY.replace(name, f"{name}_2"))
    if is_imported:
        importlib.import_module("library.part.loop")
    message = check.describe([NAMES])
    assert (message == "") if name == "nothing" else (f"{name} is missing" in message)
    assert ("library.part" in sys.modules) == is_imported


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [("self._hook()", "0", "_hook is never called"), ("step", "at", "has no parameter step")],
)
def test_a_method_that_is_used_differently_is_reported(install, old, new, message):
    install("library.part.loop", LIBRARY.replace(old, new))
    importlib.import_module("library.part.loop")
    assert message in check.describe([NAMES])


def _wrapper(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


@pytest.mark.parametrize("is_renamed", [False, True])
@pytest.mark.parametrize("how", ["closure", "wraps", "partialmethod", "subclass", "factory"])
def test_wrapping_does_not_change_the_answer(install, how, is_renamed):
    install("library.part.loop", LIBRARY.replace("_total", "_sum") if is_renamed else LIBRARY)
    module = importlib.import_module("library.part.loop")
    if how == "subclass":
        module.Loop = type("Loop", (module.Loop,), {"run": _wrapper(module.Loop.run)})
    elif how == "factory":
        module.Loop = functools.partial(module.Loop)
    else:
        for name in ("run", "save", "_hook"):
            method = getattr(module.Loop, name)
            wrap = {
                "closure": _wrapper,
                "wraps": functools.wraps(method),
                "partialmethod": functools.partialmethod,
            }[how]
            setattr(module.Loop, name, wrap(_wrapper(method)))
    assert bool(check.describe([NAMES])) == is_renamed


@pytest.mark.parametrize(
    ("module", "text"), [("arguments", "get_setting = 0"), ("moved", "get_dist_setting = 0")]
)
def test_a_tool_that_cannot_be_patched_is_refused(install, tmp_path, module, text):
    (tmp_path / "ms_swift-9.1.dist-info").mkdir()
    (tmp_path / "ms_swift-9.1.dist-info/METADATA").write_text("Name: ms-swift\nVersion: 9.1\n")
    install(f"swift.trainers.{module}", text)
    versions.installed.cache_clear()
    with pytest.raises(
        SettingsError, match=r"ms-swift 9\.1 .*swift\.trainers\.arguments.* install ms-swift>="
    ):
        require(Feature.TOOLS)


def test_a_package_that_only_has_the_name_of_a_tool_is_accepted(install):
    install("swift.other", "")
    assert require(Feature.TOOLS)


def test_a_manager_refuses_a_name_that_only_a_recovery_needs():
    with (
        renamed("torch.optim.optimizer:Optimizer", "_optimizer_step_pre_hooks"),
        pytest.raises(
            SettingsError, match=r"Optimizer\._optimizer_step_pre_hooks is missing.* torch>="
        ) as caught,
    ):
        Manager()
    assert torch.__version__.partition("+")[0] in str(caught.value)


def test_a_patch_that_is_skipped_gives_a_warning(caplog):
    with renamed("torch.utils.data._utils.signal_handling", "_set_worker_signal_handlers"):
        assert not require(Feature.MANAGER)
    assert "_set_worker_signal_handlers is missing" in caplog.text
    assert "before it has saved" in caplog.text


def test_a_name_of_another_feature_does_not_matter():
    with renamed("torch.autograd", "_get_sequence_nr"):
        assert require(Feature.MANAGER)
        with pytest.raises(SettingsError):
            require(Feature.LOSS)


def test_the_message_recommends_the_tested_torchtitan():
    assert versions.TESTED["torchtitan"] == max(TORCH_RANGES)


@pytest.mark.slow
@pytest.mark.titan
@pytest.mark.timeout(600)
def test_the_installed_packages_have_every_name_and_each_rename_is_noticed():
    subprocess.run([sys.executable, Path(__file__).parents[3] / "support/internals_installed.py"], check=True)
