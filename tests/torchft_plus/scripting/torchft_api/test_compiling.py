"""A real ``torch.compile`` with a slow backend is a phase. ``test_slow_work`` shows what follows from that."""

from __future__ import annotations

import subprocess
import sys
import time
from typing import Any

import pytest
import torch
from support.small_loops import a_manager, net, sgd, wrap
from torch._dynamo.backends.common import aot_autograd
from torch._dynamo.utils import dynamo_timed
from torch._functorch.aot_autograd import make_boxed_func

from lighthouse.common.messages import BUSY
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.control import compiler


@pytest.mark.slow
def test_each_compilation_of_a_forward_or_backward_is_a_phase() -> None:
    seen: list[bool] = []

    def becomes_busy(wanted: bool) -> bool:
        for _ in range(2_000):
            if (manager._control_thread.core._liveness._phase([]) == BUSY) == wanted:
                return True
            time.sleep(0.01)
        return False

    def slowly(graph: Any, inputs: Any) -> Any:
        seen.append(becomes_busy(True) and compiler.Compiler().is_running())
        return make_boxed_func(graph)

    with LighthouseServer(
        bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=100, heartbeat_timeout_ms=1_000
    ) as lighthouse:
        manager, model = a_manager(lighthouse), net()
        wrapped, optimizer = wrap(manager, model), sgd(manager, model)
        backend = aot_autograd(fw_compiler=slowly, bw_compiler=slowly)
        loss_of = torch.compile(lambda output: output.sin().sum(), backend=backend, dynamic=False)
        try:
            for rows in (2, 2, 3):
                optimizer.zero_grad()
                loss = loss_of(wrapped(torch.ones(rows, 4)))
                assert becomes_busy(False)
                loss.backward()
                optimizer.step()
                assert becomes_busy(False)
        finally:
            manager.shutdown()
    assert seen == [True] * 4


def test_a_tuned_kernel_counts_as_a_finished_task() -> None:
    before = compiler.Compiler().finished_tasks()
    with dynamo_timed("CachingAutotuner.benchmark_all_configs"):
        pass
    assert compiler.Compiler().finished_tasks() == before + 1


def test_a_failed_compilation_has_ended() -> None:
    with pytest.raises(RuntimeError, match="ZeroDivisionError"):
        torch.compile(lambda x: x.cos(), backend=lambda graph, inputs: 1 / 0)(torch.ones(2))
    assert not compiler.Compiler().is_running()


def test_watching_imports_no_compiler() -> None:
    code = (
        "import runpy, sys; own = runpy.run_path(sys.argv[1])['Compiler'](); "
        "print(own.is_running(), own.finished_tasks(), 'torch' in sys.modules)"
    )
    assert (
        subprocess.check_output([sys.executable, "-c", code, compiler.__file__], text=True)
        == "False 0 False\n"
    )
