from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

sys.path.append(str(Path(__file__).parents[1] / "clusters"))

from cluster_run import make_run  # noqa: F401 - It is a fixture.
from forked_run import ForkedRun


@pytest.fixture
def unlaunched_run(tmp_path: Path) -> Iterator[ForkedRun]:
    """A run of two groups, whose Lighthouse and trainers the test starts."""
    with closing(ForkedRun(tmp_path, 2)) as run:
        yield run


@pytest.fixture
def browser(chromium: Any) -> Iterator[Any]:
    yield chromium
    for context in chromium.contexts:
        context.close()


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    """The system's Chromium. Playwright turns its sandbox off."""
    if (program := os.environ.get("CHROMIUM") or shutil.which("chromium")) is None:
        pytest.skip("chromium not found: install it, or name it by CHROMIUM")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=program, args=["--disable-gpu"])
        yield chromium
        chromium.close()
