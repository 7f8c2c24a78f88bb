"""A run with one real group, whose failure no other group can notice, resumes from its checkpoint."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.launching import launch

SCRIPT = """
import ctypes, os, signal, time
from pathlib import Path
import torch
import torchft_plus as ft

manager, model = ft.Manager(), torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
wrapped, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=1))
manager.load_checkpoint("checkpoints")
try:
    for step in manager.steps(8):
        optimizer.zero_grad()
        wrapped(torch.ones(1)).sum().backward()
        optimizer.step()
        if step == 5 and not Path("failed").exists():
            Path("failed").touch()
            {fault}
        # A hang that holds the GIL right after the save would get the longer limit of a busy group.
        manager.save_checkpoint("checkpoints")
finally:
    manager.shutdown()
Path("weight").write_text(str(model.weight.item()))
"""


@pytest.mark.variants(long=1)
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("fault", "is_hang"),
    [
        ("raise OSError", False),
        pytest.param("ctypes.PyDLL(None).sleep(600)", True, marks=pytest.mark.long),
        pytest.param("os.kill(os.getpid(), signal.SIGSTOP)", True, marks=pytest.mark.long),
    ],
    ids=["crashes before its shutdown", "holds the GIL", "is stopped"],
)
def test_the_only_group_is_restarted(tmp_path: Path, fault: str, is_hang: bool) -> None:
    (trainer := tmp_path / "train.py").write_text(SCRIPT.format(fault=fault))
    run = launch(
        tmp_path,
        table="replicas = 1" + "\nhang_timeout_s = 4" * is_hang,
        fault_tolerance="timeout_ms = 12000" * is_hang,
        trainer=trainer,
        known_steps=False,
        lighthouse=True,
        forked=True,
    )
    output = run.process.communicate(timeout=200)[0]
    assert (tmp_path / "weight").read_text() == "-8.0" and run.summary()["finished"], output
    assert len(run.events("killing")) == is_hang == ("WARNING: No group that holds the state" in output), (
        output
    )
    assert not is_hang or "train.py:18" in output or "is stopped" in output, output
