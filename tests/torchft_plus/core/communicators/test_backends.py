"""The table of backends: a row is all that the run file and a script need."""

from __future__ import annotations

import importlib

import pytest
import torch

from torchft_plus import ProcessGroup
from torchft_plus.core.communicators.backends import BACKENDS, choose
from torchft_plus.core.config import FaultTolerance
from torchft_plus.core.config.tables import load_table
from torchft_plus.core.process.settings_error import SettingsError
from torchft_plus.scripting.torchft_api.process_group.choice import ChosenGroup


@pytest.mark.parametrize("name", BACKENDS)
def test_a_row_is_known_to_run_files_and_scripts(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.import_module(BACKENDS[name].module), "make", lambda name: f"made {name}")
    assert ProcessGroup(backend_name=name).backend() == f"made {name}"
    assert load_table(FaultTolerance, {"process_group": name}, "fault_tolerance").process_group == name


@pytest.mark.parametrize(
    ("name", "devices", "is_rocm", "chosen"),
    [
        ("auto", ["cpu"], True, "gloo"),
        ("auto", ["cuda", "cuda"], False, "nccl"),
        ("auto", ["cuda"], True, "rccl"),
        ("torch_nccl", ["cuda"], False, "torch_nccl"),
        ("torch_gloo", ["cpu"], False, "torch_gloo"),
    ],
)
def test_the_backend_follows_the_device(name: str, devices: list[str], is_rocm: bool, chosen: str) -> None:
    assert choose(name, devices, is_rocm=is_rocm, setting="key", fix="remove it") == chosen


@pytest.mark.parametrize(
    ("name", "devices", "message"),
    [
        ("gloo", ["cuda"], 'key is "gloo", .* on the GPU: remove it, and the groups use nccl'),
        ("torch_gloo", ["cuda"], 'key is "torch_gloo", .* on the GPU'),
        ("rccl", ["cpu"], 'key is "rccl", .* on the CPU: remove it, and the groups use gloo'),
        ("auto", ["cuda", "cpu"], "are on cpu and cuda, .*: move them"),
        ("auto", ["xpu"], "are on xpu, "),
    ],
)
def test_a_backend_that_cannot_reduce_the_tensors_is_refused(
    name: str, devices: list[str], message: str
) -> None:
    with pytest.raises(SettingsError, match=message):
        choose(name, devices, is_rocm=False, setting="key", fix="remove it")


def test_a_script_that_names_nccl_without_a_gpu_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setenv("TORCHFT_PLUS_PROCESS_GROUP", "nccl")
    with pytest.raises(SettingsError, match=r"fault_tolerance\.process_group .* name no backend"):
        ChosenGroup(None, list, lambda: None)


def test_an_unknown_name_gets_a_suggestion() -> None:
    with pytest.raises(ValueError, match="did you mean 'gloo'"):
        ProcessGroup(backend_name="glue").backend()
