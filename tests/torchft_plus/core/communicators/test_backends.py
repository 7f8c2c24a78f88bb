"""The table of backends: a row is all that the run file and a script need."""

from __future__ import annotations

import importlib

import pytest

from torchft_plus import ProcessGroup
from torchft_plus.core.communicators.backends import BACKENDS
from torchft_plus.core.config import FaultTolerance
from torchft_plus.core.config.strict_table import load_table


@pytest.mark.parametrize("name", BACKENDS)
def test_a_row_is_known_to_run_files_and_scripts(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.import_module(BACKENDS[name].module), "make", lambda name: f"made {name}")
    assert ProcessGroup(backend_name=name).backend() == f"made {name}"
    assert load_table(FaultTolerance, {"process_group": name}, "fault_tolerance").process_group == name


def test_an_unknown_name_gets_a_suggestion() -> None:
    with pytest.raises(ValueError, match="did you mean 'gloo'"):
        ProcessGroup(backend_name="glue").backend()
