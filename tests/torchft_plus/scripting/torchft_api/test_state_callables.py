"""With ``get_state_dict`` and its relatives in the state callables, a donor and a joiner end with plain torch's weights."""

from __future__ import annotations

import importlib
import sys

import pytest
import torch.distributed.checkpoint
from state_callable_jobs import (
    RANKS,
    Script,
    callables,
    optimizers_of,
    plain_weights,
    run_all,
    update,
    weights,
)
from support.checkpoint_jobs import lone_manager, loss_of
from support.rank_processes import start_ranks
from support.small_loops import net

from lighthouse.server.threaded import LighthouseServer
from torchft_plus import DistributedDataParallel

FLAT, FULL = "flatten_optimizer_state_dict", "full_state_dict"
IN_CI = {
    "plain at step 0": Script("ddp", "plain"),
    "late parameter under FSDP2": Script("fsdp", "wrapper", 2, apart=True, late="parameter"),
    "DiLoCo at step 0": Script("diloco", "both"),
}
SCRIPTS = IN_CI | {
    "wrapper at step 0": Script("ddp", "wrapper"),
    "wrapper": Script("ddp", "wrapper", 2),
    "inner, on the CPU": Script("ddp", "inner", 2, apart=True, option="cpu_offload"),
    "stateless": Script("ddp", "wrapper", 2, "stateless"),
    "flat at step 0": Script("ddp", "plain", 0, "nadam", option=FLAT),
    "flat with gradients": Script("ddp", "plain", 2, option=FLAT, keeps_gradients=True),
    "full at step 0": Script("ddp", "plain", option=FULL),
    "full with gradients": Script("ddp", "wrapper", 2, option=FULL, keeps_gradients=True),
    "late parameter": Script("ddp", "plain", 2, late="parameter"),
    "full, late parameter": Script("ddp", "plain", 2, option=FULL, late="parameter"),
    "late optimizer": Script("ddp", "plain", 2, late="optimizer"),
    "late wrapper with gradients": Script("ddp", "wrapper", 2, late="optimizer", keeps_gradients=True),
    "FSDP2 at step 0": Script("fsdp", "wrapper"),
    "FSDP2, plain at step 0": Script("fsdp", "plain", option=FLAT),
    "FSDP2, late optimizer": Script("fsdp", "plain", 2, late="optimizer"),
    "DiLoCo, inner at step 0": Script("diloco", "plain", apart=True, option=FLAT),
    # A joiner gets the inner state from somewhere within a window, so only a stateless optimizer is exact.
    "DiLoCo, inner": Script("diloco", "plain", 2, "stateless"),
    "DiLoCo, inner and outer": Script("diloco", "both", 2, "stateless"),
}


@pytest.fixture(scope="module")
def results(request):
    own = [item for item in request.session.items if item.path == request.path and hasattr(item, "callspec")]
    names = [item.callspec.params["name"] for item in own]
    with (
        LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1) as one,
        LighthouseServer(bind="127.0.0.1:0", min_replicas=2) as two,
    ):
        addresses = {1: one.address(), 2: two.address()}
        with start_ranks(run_all, 2 * RANKS, addresses, [SCRIPTS[name] for name in names]) as ranks:
            # A joiner's error comes first, because its donor would train on.
            order = range(2 * RANKS)[::-1]
            return {name: [ranks.message(rank, timeout_s=180) for rank in order] for name in names}


@pytest.mark.e2e
@pytest.mark.timeout(600)  # The first test runs all selected scripts.
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in SCRIPTS]
)
def test_a_donor_and_a_joiner_train_as_plain_torch_does(name, results):
    steps = results[name][0][0]
    assert results[name] == [(steps, plain_weights(SCRIPTS[name], steps), 0)] * 2 * RANKS


def test_a_checkpoint_gives_no_state_to_a_parameter_that_had_none(tmp_path):
    script = Script("ddp", "plain", late="parameter")

    def train_until(last):
        with lone_manager() as manager:
            model = net()
            wrapped, optimizers = DistributedDataParallel(manager, model), optimizers_of(script, model)
            manager.set_state_dict_fns(*callables(script, model, optimizers, None))
            optimizers[0].register_step_pre_hook(lambda *_: hooked.append(None))
            assert manager.load_checkpoint(tmp_path) == (last == 4)
            while (step := manager.current_step()) < last:
                manager.start_quorum()
                loss_of(wrapped, step).backward()
                assert manager.should_commit()
                update(script, model, optimizers, step >= 2)
            manager.save_checkpoint(tmp_path)
        return weights(model)

    hooked = []
    train_until(2)
    assert train_until(4) == plain_weights(script, 4)
    assert len(hooked) == 4


def test_a_callable_may_be_the_first_to_import_torchs_functions(monkeypatch):
    script, name = Script("ddp", "plain"), "torch.distributed.checkpoint.state_dict"
    monkeypatch.delitem(sys.modules, name)
    monkeypatch.delattr(torch.distributed.checkpoint, "state_dict")
    with lone_manager() as manager:
        model = net()
        wrapped, optimizers = DistributedDataParallel(manager, model), optimizers_of(script, model)

        def save():
            return importlib.import_module(name).get_optimizer_state_dict(model, optimizers)

        manager.set_state_dict_fns(lambda state: None, save)
        assert name not in sys.modules
        for step in range(2):
            manager.start_quorum()
            manager.state.snapshot()  # As for a joiner.
            loss_of(wrapped, step).backward()
            assert manager.should_commit()
            update(script, model, optimizers, is_last=True)
    assert weights(model) == plain_weights(script, 2)
