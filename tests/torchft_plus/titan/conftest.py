"""``@pytest.mark.torchtitan("0.2", "0.3")`` limits a test to those versions. It is deselected on all others."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from torchft_plus.titan import assets, versions


def pytest_configure(config: pytest.Config) -> None:
    for start in ("DTensor random operators", "To get the last learning rate"):
        config.addinivalue_line("filterwarnings", f"ignore:{start}")
    config.addinivalue_line("markers", "torchtitan(*versions): applies only to these versions of torchtitan")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    version = ".".join((versions.installed("torchtitan") or "").split(".")[:2])
    others = [
        item for item in items if any(version not in mark.args for mark in item.iter_markers("torchtitan"))
    ]
    if others:
        items[:] = [item for item in items if item not in others]
        config.hook.pytest_deselected(items=others)


@pytest.fixture(scope="session")
def small_assets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("assets")
    assets.make(folder, count=40)
    return folder


@pytest.fixture
def job(small_assets: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """See ``in_process``."""
    from in_process import Job

    monkeypatch.chdir(tmp_path)
    Path("assets").symlink_to(small_assets)
    with closing(Job(monkeypatch)) as started:
        yield started
