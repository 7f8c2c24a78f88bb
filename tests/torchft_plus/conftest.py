"""The fixtures that the tests of all packages share."""

from __future__ import annotations

import functools
import random
import sys
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
from support.covering import cover
from support.seeding import FIRST_SEED

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import Manager, ProcessGroupGloo
from torchft_plus.core.process import loaded_program

_note_modules = loaded_program.note_modules


@functools.lru_cache(maxsize=1)
def _note_modules_once(count: int) -> None:
    _note_modules()


@pytest.fixture(autouse=True)
def _only_new_modules_are_noted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each Manager would look through thousands of modules three times, which is a tenth of a small test."""
    monkeypatch.setattr(loaded_program, "note_modules", lambda: _note_modules_once(len(sys.modules)))


@pytest.fixture
def manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Manager]:
    """A lone Manager with a real Lighthouse; its events are in ``tmp_path``."""
    monkeypatch.setenv("TORCHFT_PLUS_EVENTS", str(tmp_path))
    with LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as lighthouse:
        alone = Manager(
            ProcessGroupGloo(),
            lighthouse_addr=lighthouse.address(),
            replica_id="replica_0",
            rank=0,
            world_size=1,
            timeout=timedelta(seconds=20),
        )
        yield alone
        alone.shutdown()


def _rows_of(item: pytest.Function) -> set[tuple[object, ...]]:
    rows = set()
    for mark in item.iter_markers("parametrize"):
        names = [mark.args[0]] if isinstance(mark.args[0], str) else mark.args[0]
        rows.add(tuple((name, id(item.callspec.params[name])) for name in names))
    return rows


@pytest.hookimpl(tryfirst=True)  # Before -m and -k remove variants.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Apply ``each_row_once``. The run's seed chooses the combinations, and ``--all-variants`` runs them all."""
    if config.getoption("all_variants"):
        return
    tests = defaultdict(list)
    for item in items:
        if item.get_closest_marker("each_row_once"):
            tests[item.nodeid.partition("[")[0]].append(item)
    dropped = set()
    for name, variants in tests.items():
        random.Random(f"{FIRST_SEED} {name}").shuffle(variants)
        dropped |= set(variants).difference(cover({one: _rows_of(one) for one in variants}))
    config.hook.pytest_deselected(items=[one for one in items if one in dropped])
    items[:] = [one for one in items if one not in dropped]
