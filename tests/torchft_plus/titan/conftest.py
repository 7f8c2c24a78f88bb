"""``@pytest.mark.torchtitan("0.2", "0.3")`` limits a test to those versions. It is deselected on all others."""

from __future__ import annotations

import pytest

from torchft_plus.titan import versions


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "torchtitan(*versions): applies only to these versions of torchtitan")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    version = ".".join((versions.installed("torchtitan") or "").split(".")[:2])
    others = [
        item for item in items if any(version not in mark.args for mark in item.iter_markers("torchtitan"))
    ]
    if others:
        items[:] = [item for item in items if item not in others]
        config.hook.pytest_deselected(items=others)
